# What Google demands of some machine types. It refuses such a machine with the usual settings.
locals {
  without_live_migration = join("|", [
    "^[ag][2-9]",                    # GPUs
    "^ct[0-9]",                      # TPUs
    "^h4d-",                         # RDMA
    "^z3-highmem-(88-highlssd|176)", # more than 18 TiB of local disks
    "-metal$",
  ])
  # The fourth generation and later ones, A3 Ultra and bare metal.
  without_persistent_disks = "^[a-z][4-9]|^a3-ultragpu-|-metal$"

  can_migrate     = { for key, group in local.groups : key => !can(regex(local.without_live_migration, group.type)) }
  boot_disk_types = { for key, group in local.groups : key => can(regex(local.without_persistent_disks, group.type)) ? "hyperdisk-balanced" : "pd-balanced" }
}
