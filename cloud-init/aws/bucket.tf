resource "aws_s3_bucket" "muster" {
  bucket_prefix = "muster-"
  force_destroy = var.destroy_backups
}

resource "aws_s3_bucket_public_access_block" "muster" {
  bucket                  = aws_s3_bucket.muster.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_object" "program" {
  count = var.program == null ? 0 : 1

  bucket = aws_s3_bucket.muster.id
  key    = "programs/${local.program_sha256}"
  source = var.program

  lifecycle {
    create_before_destroy = true
  }
}

# A server that ends in the middle of a backup leaves parts that are billed, and that no list shows.
resource "aws_s3_bucket_lifecycle_configuration" "muster" {
  bucket = aws_s3_bucket.muster.id

  rule {
    id     = "unfinished-uploads"
    status = "Enabled"
    filter {
      prefix = "backups/"
    }
    abort_incomplete_multipart_upload {
      days_after_initiation = 1
    }
  }
}
