mock_provider "google" {
  mock_data "google_compute_subnetwork" {
    defaults = { ip_cidr_range = "10.1.0.0/24" }
  }
  mock_resource "google_compute_address" {
    defaults = { address = "10.1.0.9" }
  }
  mock_resource "google_service_account" {
    defaults = { unique_id = "104729000000000000001", name = "projects/shop-1/serviceAccounts/muster@shop-1.iam.gserviceaccount.com" }
  }
}

variables {
  subnetwork = "main"
}
