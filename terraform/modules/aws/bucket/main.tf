# A bucket for tiered storage. Only brokers delete from it, according to the cluster's policies.

terraform {
  required_version = ">= 1.5"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 5.0"
    }
  }
}

variable "name" {
  type        = string
  description = "Name of the bucket."
}

variable "region" {
  type        = string
  description = "Region of the bucket, for the URL."
}

variable "kms_key" {
  type        = string
  default     = ""
  description = "ARN of the KMS key that encrypts the objects. Defaults to S3-managed keys."
}

variable "tags" {
  type    = map(string)
  default = {}
}

resource "aws_s3_bucket" "this" {
  bucket = var.name
  tags   = var.tags
  # force_destroy stays off: a bucket with records in it is not deleted.
}

# AWS refuses to delete a bucket with objects, but by then Terraform has removed its policy and its
# public access block. This fails the plan instead. Terraform's error quotes the next line.
resource "terraform_data" "deletion_protection" { # See "Destroying a deployment" in docs/deploy/aws.md.
  triggers_replace = aws_s3_bucket.this.id
  lifecycle {
    prevent_destroy = true
  }
}

resource "aws_s3_bucket_public_access_block" "this" {
  bucket                  = aws_s3_bucket.this.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_server_side_encryption_configuration" "this" {
  bucket = aws_s3_bucket.this.id
  rule {
    bucket_key_enabled = var.kms_key != ""
    apply_server_side_encryption_by_default {
      sse_algorithm     = var.kms_key == "" ? "AES256" : "aws:kms"
      kms_master_key_id = var.kms_key == "" ? null : var.kms_key
    }
  }
}

# Abort incomplete multipart uploads. No rule may expire or archive objects.
resource "aws_s3_bucket_lifecycle_configuration" "this" {
  bucket = aws_s3_bucket.this.id
  rule {
    id     = "unfinished-uploads"
    status = "Enabled"
    filter {}
    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }
}

resource "aws_s3_bucket_policy" "this" {
  bucket = aws_s3_bucket.this.id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Sid       = "TLSOnly"
      Effect    = "Deny"
      Principal = "*"
      Action    = "s3:*"
      Resource  = [aws_s3_bucket.this.arn, "${aws_s3_bucket.this.arn}/*"]
      Condition = { Bool = { "aws:SecureTransport" = "false" } }
    }]
  })
  depends_on = [aws_s3_bucket_public_access_block.this]
}

output "arn" {
  value = aws_s3_bucket.this.arn
}

output "url" {
  description = "Value for the brokers' bucket setting."
  value       = "s3://${var.name}?region=${var.region}"
}
