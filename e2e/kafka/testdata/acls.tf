# The configuration of TestTerraformManagesACLsAndPasswords. Nothing orders its resources.
terraform {
  required_providers {
    kafka = { source = "Mongey/kafka" }
  }
}

variable "servers" { type = string }
variable "key" { type = string }
# Each is a principal, an operation, a resource type, a pattern type and a name.
variable "acls" { type = set(string) }

provider "kafka" {
  bootstrap_servers = split(",", var.servers)
  tls_enabled       = false
  sasl_mechanism    = "plain"
  sasl_username     = "any"
  sasl_password     = var.key
}

resource "kafka_topic" "orders" {
  name               = "orders"
  partitions         = 1
  replication_factor = 1
}

resource "kafka_user_scram_credential" "app" {
  username        = "app"
  scram_mechanism = "SCRAM-SHA-256"
  password        = "secret"
}

resource "kafka_acl" "each" {
  for_each                     = { for acl in var.acls : acl => split(" ", acl) }
  acl_principal                = each.value[0]
  acl_operation                = each.value[1]
  resource_type                = each.value[2]
  resource_pattern_type_filter = each.value[3]
  resource_name                = each.value[4]
  acl_host                     = "*"
  acl_permission_type          = "Allow"
}
