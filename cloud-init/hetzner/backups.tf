# The bucket is yours, in any S3-compatible store. Only servers get its key.
locals {
  backup_key_file = "/etc/muster/store-key"

  backup_settings = var.backup_store == null ? [] : concat(
    [
      for key, value in merge(var.backup_store, { restore = coalesce(var.backup_store.restore, var.restore) }) :
      "backup.${key} = ${jsonencode(value)}" if value != null
    ],
    ["backup.credentials-file = \"${local.backup_key_file}\""],
  )

  backup_files = var.backup_store == null ? [] : [{
    path        = local.backup_key_file
    permissions = "0600"
    content     = "aws_access_key_id = ${trimspace(var.backup_key.id)}\naws_secret_access_key = ${trimspace(var.backup_key.secret)}\n"
  }]
}
