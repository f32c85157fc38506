# The configuration of TestTerraformChangesATopicInPlace.
terraform {
  required_providers {
    kafka = { source = "Mongey/kafka" }
  }
}

variable "servers" { type = string }
variable "partitions" { type = number }
variable "replicas" { type = number }
variable "config" { type = map(string) }

provider "kafka" {
  bootstrap_servers = split(",", var.servers)
  tls_enabled       = false
}

resource "kafka_topic" "orders" {
  name               = "orders"
  partitions         = var.partitions
  replication_factor = var.replicas
  config             = var.config
}
