# The provider takes IDs as numbers.
mock_provider "hcloud" {
  mock_resource "hcloud_network" {
    defaults = { id = "1" }
  }
  mock_resource "hcloud_firewall" {
    defaults = { id = "2" }
  }
  mock_resource "hcloud_placement_group" {
    defaults = { id = "3" }
  }
  mock_resource "hcloud_server" {
    defaults = { id = "4", ipv4_address = "203.0.113.11" }
  }
  mock_resource "hcloud_load_balancer" {
    defaults = { id = "5", ipv4 = "203.0.113.9" }
  }
}

variables {
  token        = "a-token-for-this-test"
  worker_token = "muster-worker.for-this-test"
  program_url  = "https://downloads.example.com/muster"
}
