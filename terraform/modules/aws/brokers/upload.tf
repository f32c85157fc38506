# With package_file, a private bucket brings the package to the instances, and brings their status
# back. The instances are in private subnets, which Terraform often cannot reach.

variable "package_file" {
  type        = string
  default     = null
  description = "Path of Malachi's .deb on this machine, instead of package. It needs role."
  validation {
    condition     = var.package_file == null || try(endswith(var.package_file, ".deb") && fileexists(var.package_file), false)
    error_message = "Must be the path of an existing .deb file, which make release builds."
  }
}

variable "role" {
  type        = string
  default     = null
  description = "Role from the iam module. With package_file, it is allowed to fetch the package and to report its status."
}

locals {
  uploads        = var.package_file == null ? 0 : 1
  package_sha256 = var.package_file == null ? null : filesha256(var.package_file)

  # The lines of the boot script that say where the package is.
  get_package = var.package_file == null ? "package='${coalesce(var.package, "unset")}'" : join("\n", [
    "region='${aws_s3_bucket.deployment[0].region}'",
    "bucket='${aws_s3_bucket.deployment[0].id}'",
    "package_key='${aws_s3_object.package[0].key}'",
    "package_sha256='${local.package_sha256}'",
  ])
  boot_script = join("\n", concat(
    var.package_file == null ? [] : [file("${path.module}/upload.sh")],
    [file("${path.module}/boot.sh")],
  ))
}

resource "aws_s3_bucket" "deployment" {
  count         = local.uploads
  bucket_prefix = "malachi-deployment-"
  force_destroy = true # it has no records
  tags          = var.tags
}

resource "aws_s3_bucket_public_access_block" "deployment" {
  count                   = local.uploads
  bucket                  = aws_s3_bucket.deployment[0].id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_iam_role_policy" "deployment" {
  count = local.uploads
  name  = aws_s3_bucket.deployment[0].id
  role  = coalesce(var.role, "unset")
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = "s3:GetObject", Resource = "${aws_s3_bucket.deployment[0].arn}/packages/*" },
      { Effect = "Allow", Action = "s3:PutObject", Resource = "${aws_s3_bucket.deployment[0].arn}/status/*" },
    ]
  })
  lifecycle {
    precondition {
      condition     = var.role != null
      error_message = "package_file needs role: set it to the iam module's output of that name."
    }
  }
}

resource "aws_s3_object" "package" {
  count      = local.uploads
  bucket     = aws_s3_bucket.deployment[0].id
  key        = "packages/${local.package_sha256}.deb"
  source     = var.package_file
  depends_on = [aws_s3_bucket_public_access_block.deployment, aws_iam_role_policy.deployment]
  lifecycle {
    create_before_destroy = true     # a launch template never names a missing package
    ignore_changes        = [source] # the key identifies the content
  }
}

# Each instance overwrites its object every minute, with the time and then "ready" or its errors.
resource "aws_s3_object" "status" {
  for_each     = { for slot, broker in local.brokers : slot => broker if var.package_file != null }
  bucket       = aws_s3_bucket.deployment[0].id
  key          = "status/${each.key}"
  content_type = "text/plain"
  content      = "It has not reported yet. If that takes over five minutes, run aws ec2 get-console-output for its instance."
  lifecycle {
    ignore_changes = all
  }
}

data "aws_s3_object" "status" {
  for_each = aws_s3_object.status
  bucket   = each.value.bucket
  key      = each.value.key
}

locals {
  reports = { for slot, object in data.aws_s3_object.status : slot => trimspace(object.body) }
  # The report of a dead instance stays, so only a recent one counts.
  not_ready = [
    for slot, report in local.reports :
    "${slot}: ${replace(report, "/^(\\S+) ready$/", "It has not reported since $1.")}"
    if !try(timecmp(timeadd(regex("^(\\S+) ready$", report)[0], "5m"), plantimestamp()) > 0, false)
  ]
}

check "ready" {
  assert {
    condition     = length(local.not_ready) == 0
    error_message = "These brokers are not ready. To check again, run terraform plan.\n\n${join("\n\n", local.not_ready)}"
  }
}
