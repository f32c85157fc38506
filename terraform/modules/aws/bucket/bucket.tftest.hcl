# The runs only plan, because deletion protection would fail the cleanup after an apply.
mock_provider "aws" {
  override_during = plan
  mock_resource "aws_s3_bucket" {
    defaults = { arn = "arn:aws:s3:::logs" }
  }
}

variables {
  name   = "logs"
  region = "eu-central-1"
}

run "nothing_live_is_touched" {
  command = plan
  assert {
    condition     = alltrue([for r in aws_s3_bucket_lifecycle_configuration.this.rule : length(r.expiration) + length(r.transition) + length(r.noncurrent_version_expiration) == 0])
    error_message = "A rule expires or moves objects."
  }
  assert {
    condition     = aws_s3_bucket_lifecycle_configuration.this.rule[0].abort_incomplete_multipart_upload[0].days_after_initiation == 7
    error_message = "Incomplete uploads are never aborted."
  }
  assert {
    condition     = jsondecode(aws_s3_bucket_policy.this.policy).Statement[0].Condition.Bool["aws:SecureTransport"] == "false" && jsondecode(aws_s3_bucket_policy.this.policy).Statement[0].Effect == "Deny"
    error_message = "Plain HTTP is allowed."
  }
  assert {
    condition     = output.url == "s3://logs?region=eu-central-1"
    error_message = "The URL is ${output.url}."
  }
}

run "own_key" {
  command = plan
  variables {
    kms_key = "arn:aws:kms:eu-central-1:1:key/k"
  }
  assert {
    condition     = one(one(aws_s3_bucket_server_side_encryption_configuration.this.rule).apply_server_side_encryption_by_default).sse_algorithm == "aws:kms"
    error_message = "The key is not used."
  }
}
