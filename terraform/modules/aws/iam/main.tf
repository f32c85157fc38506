# A role that gives brokers access to their bucket only.

terraform {
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 5.0"
    }
  }
}

variable "name" {
  type        = string
  description = "Name of the role and of the instance profile. Existing ones keep their names, because running instances would lose their credentials."
}

variable "bucket_arn" {
  type = string
}

variable "prefix" {
  type        = string
  default     = ""
  description = "Key prefix that the brokers may use, as in s3://bucket/PREFIX. Empty allows the whole bucket."
}

variable "kms_key" {
  type        = string
  default     = ""
  description = "ARN of the KMS key that encrypts the objects, if there is one."
}

variable "tags" {
  type    = map(string)
  default = {}
}

locals {
  prefix = var.prefix == "" ? "" : "${trim(var.prefix, "/")}/"
  statements = concat([
    {
      Sid      = "Objects"
      Effect   = "Allow"
      Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload", "s3:ListMultipartUploadParts"]
      Resource = ["${var.bucket_arn}/${local.prefix}*"]
    },
    merge({
      Sid      = "List"
      Effect   = "Allow"
      Action   = ["s3:ListBucket"]
      Resource = [var.bucket_arn]
    }, { for name, value in { Condition = { StringLike = { "s3:prefix" = ["${local.prefix}*"] } } } : name => value if local.prefix != "" }),
    { # These cannot be limited to a prefix. The last two are for `malachi doctor bucket`.
      Sid      = "Bucket"
      Effect   = "Allow"
      Action   = ["s3:ListBucketMultipartUploads", "s3:GetLifecycleConfiguration", "s3:GetBucketVersioning"]
      Resource = [var.bucket_arn]
    },
    ], var.kms_key == "" ? [] : [{
      Sid      = "Key"
      Effect   = "Allow"
      Action   = ["kms:GenerateDataKey", "kms:Decrypt"]
      Resource = [var.kms_key]
  }])
}

resource "aws_iam_role" "this" {
  name = var.name
  tags = var.tags
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
  lifecycle {
    ignore_changes = [name]
  }
}

resource "aws_iam_role_policy" "this" {
  name   = "bucket"
  role   = aws_iam_role.this.name
  policy = jsonencode({ Version = "2012-10-17", Statement = local.statements })
}

resource "aws_iam_instance_profile" "this" {
  name = var.name
  role = aws_iam_role.this.name
  lifecycle {
    ignore_changes = [name]
  }
}

output "instance_profile" {
  value      = aws_iam_instance_profile.this.name
  depends_on = [aws_iam_role_policy.this] # the permissions must outlive the instances
}

output "role" {
  description = "The role, for attaching more permissions, such as access to the certificate secret."
  value       = aws_iam_role.this.name
}
