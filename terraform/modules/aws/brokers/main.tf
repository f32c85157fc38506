# Brokers on instances with local NVMe disks. Each has a persistent address, and an Auto Scaling
# group that replaces a failed instance. The replacement joins with an empty disk, and takes over
# the slot of the old broker, which is the key of these resources.
#
# AWS cannot rename these resources, so they ignore a new name instead of being replaced.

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
  description = "Prefix of resource names. Existing resources keep their names if it changes."
}

variable "vpc" {
  type        = string
  description = "ID of the VPC."
}

variable "subnets" {
  type        = map(string)
  description = "Subnet ID by availability zone. Replicas are spread over the zones."
  validation {
    condition     = length(var.subnets) == 1 || length(var.subnets) >= 3
    error_message = "Use one zone or at least three: with two, a zone failure can lose the quorum."
  }
  validation {
    condition     = length(distinct(values(var.subnets))) == length(var.subnets)
    error_message = "A subnet is in one zone only: give each zone its own."
  }
}

variable "per_zone" {
  type        = number
  default     = 1
  description = "Number of brokers per zone. The cluster needs at least three in total."
  validation {
    condition     = var.per_zone >= 1 && floor(var.per_zone) == var.per_zone
    error_message = "per_zone ${var.per_zone}: want a whole number, 1 or more."
  }
}

variable "image" {
  type        = string
  description = "ID of a Debian AMI."
}

variable "instance_type" {
  type        = string
  default     = "i4i.large"
  description = "Instance type with a local NVMe disk. Only one disk is used."
}

variable "instance_profile" {
  type        = string
  description = "Instance profile from the iam module."
}

variable "package" {
  type        = string
  default     = null
  description = "Public URL of Malachi's .deb, instead of package_file."
  validation {
    condition     = var.package == null || can(regex("^https://.*\\.deb$", var.package))
    error_message = "Must be an https:// URL that ends with .deb."
  }
}

variable "setup" {
  type        = string
  default     = ""
  description = "Shell commands to run as root at the first boot, before the broker starts. They are retried until all succeed."
}

variable "refresh" {
  type        = string
  default     = ""
  description = "Shell commands that fetch certificates. They run as root after setup, and then every five minutes."
}

variable "key_name" {
  type        = string
  default     = null
  description = "Name of the EC2 key pair for SSH. A change applies only to new instances."
}

variable "administrators" {
  type        = list(string)
  default     = []
  description = "CIDR blocks that may reach SSH."
}

variable "settings" {
  type        = map(string)
  description = "Broker settings. Must include tls_cert, tls_key, tls_ca and gossip_keys, or insecure = true. With admin_keys, a new cluster enforces access control. tls_client_ca accepts client certificates, and tls_public_cert and tls_public_key add a certificate for browsers."
  validation {
    condition     = lookup(var.settings, "insecure", "false") == "true" || alltrue([for key in ["tls_cert", "tls_key", "tls_ca", "gossip_keys"] : contains(keys(var.settings), key)])
    error_message = "Set tls_cert, tls_key, tls_ca and gossip_keys, and fetch the files in refresh; or set insecure = true to run without TLS."
  }
  validation {
    condition     = !contains(keys(var.settings), "admin_keys") || can(regex("^\\s*sha256:[[:xdigit:]]{64}(\\s*,\\s*sha256:[[:xdigit:]]{64})*\\s*$", var.settings["admin_keys"]))
    error_message = "admin_keys: want the hashes that malachi key new prints, separated by commas, and not the keys."
  }
  validation {
    condition     = !contains(keys(var.settings), "kafka_advertise")
    error_message = "kafka_advertise: each broker advertises its own address: remove it, and set kafka = true."
  }
  validation {
    condition     = !strcontains(lookup(var.settings, "kafka_listeners", ""), "advertise=")
    error_message = "kafka_listeners: all brokers would advertise the same address: remove advertise."
  }
  validation {
    condition     = lookup(var.settings, "tls_client_ca", "") == "" || contains(keys(var.settings), "tls_cert")
    error_message = "tls_client_ca: clients present certificates only over TLS: also set tls_cert and tls_key."
  }
  validation {
    condition     = length(setintersection(keys(var.settings), ["tls_public_cert", "tls_public_key"])) == 0 || length(setsubtract(["tls_cert", "tls_public_cert", "tls_public_key"], keys(var.settings))) == 0
    error_message = "A public certificate needs tls_public_cert and tls_public_key, in addition to tls_cert and tls_key."
  }
}

variable "clients" {
  type        = list(string)
  description = "CIDR blocks that may reach the API, directly or through the load balancer, such as 10.0.0.0/16."
}

variable "kafka" {
  type        = bool
  default     = false
  description = "Serve Kafka clients on port 9092 of each broker. A change updates the security group immediately, but configures only new instances."
}

variable "monitors" {
  type        = list(string)
  default     = []
  description = "CIDR blocks that may reach the operations port, such as that of Prometheus."
}

variable "tags" {
  type    = map(string)
  default = {}
}

locals {
  brokers = merge([for zone, subnet in var.subnets : { for i in range(var.per_zone) : "${zone}-${i}" => { zone = zone, subnet = subnet } }]...)
  peers   = [for key in sort(keys(local.brokers)) : "${aws_network_interface.this[key].private_ip}:4042"]

  fixed_settings = merge({
    data   = "/var/lib/malachi/data"
    api    = "0.0.0.0:4040"
    ops    = "0.0.0.0:4041"
    rpc    = "0.0.0.0:4042"
    raft   = "0.0.0.0:4043"
    gossip = "0.0.0.0:4044"
  }, var.kafka ? { kafka = "0.0.0.0:9092" } : {})
  attributes = compact([for a in split(",", lookup(var.settings, "attributes", "")) : trimspace(a)])
  zones      = [for a in local.attributes : a if startswith(a, "zone=")]
  ignored_settings = concat(
    [for key, value in var.settings : "${key} = ${value}" if contains(concat(keys(local.fixed_settings), ["advertise", "slot"]), key)],
    [for a in local.zones : "attributes = ${a}"],
  )
}

check "settings" {
  assert {
    condition     = length(local.ignored_settings) == 0
    error_message = "settings: ${join(", ", local.ignored_settings)}: the module sets its own value: remove yours."
  }
}

resource "aws_network_interface" "this" {
  for_each        = local.brokers
  subnet_id       = each.value.subnet
  security_groups = [aws_security_group.this.id]
  tags            = merge(var.tags, { Name = "${var.name}-${each.key}" })
}

resource "aws_launch_template" "this" {
  for_each               = local.brokers
  name                   = "${var.name}-${each.key}"
  image_id               = var.image
  instance_type          = var.instance_type
  key_name               = var.key_name
  update_default_version = true
  user_data = base64encode(join("\n", [
    "#!/bin/bash",
    local.get_package,
    "slot='${each.key}'",
    "setup='${base64encode(var.setup)}'",
    "refresh='${base64encode(var.refresh)}'",
    "settings='${base64encode(yamlencode(merge({
      bootstrap_expect = length(local.brokers)
      founders         = local.peers
      join             = local.peers
      }, { for key, value in var.settings : key => value if key != "slot" }, local.fixed_settings, {
      advertise  = aws_network_interface.this[each.key].private_ip
      attributes = join(",", concat(["zone=${each.value.zone}"], sort(setsubtract(local.attributes, local.zones))))
    })))}'",
    local.boot_script,
  ]))
  tags = var.tags

  iam_instance_profile {
    name = var.instance_profile
  }
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }
  network_interfaces {
    device_index         = 0
    network_interface_id = aws_network_interface.this[each.key].id
  }
  tag_specifications {
    resource_type = "instance"
    tags          = merge(var.tags, { Name = "${var.name}-${each.key}" })
  }
  lifecycle {
    ignore_changes = [name]
    precondition {
      condition     = (var.package == null) != (var.package_file == null)
      error_message = "Set either package_file or package."
    }
  }
}

# One instance per group, because a network interface attaches to only one. Template changes apply
# only to new instances: an instance refresh would wipe all disks at about the same time.
resource "aws_autoscaling_group" "this" {
  for_each           = local.brokers
  name               = "${var.name}-${each.key}"
  availability_zones = [each.value.zone]
  min_size           = 1
  max_size           = 1
  health_check_type  = "EC2" # not /readyz, which fails while a new instance replaces the old one
  launch_template {
    id      = aws_launch_template.this[each.key].id
    version = aws_launch_template.this[each.key].latest_version
  }
  # Keep the network rules until the instances have terminated.
  depends_on = [aws_vpc_security_group_ingress_rule.brokers, aws_vpc_security_group_egress_rule.all]
  lifecycle {
    ignore_changes = [name]
    precondition {
      condition     = length(local.brokers) >= 3
      error_message = "per_zone ${var.per_zone} in one zone: local disks do not outlast their instances, so set per_zone = 3 or use three zones."
    }
  }
}

# A plan lists neither instances nor disks, so this fails every plan that would remove a broker or
# cut it off. It is a separate resource because prevent_destroy cannot depend on a variable: to
# allow a removal, take it out of the state. Terraform's error quotes the next line.
resource "terraform_data" "deletion_protection" { # Decommission the broker first: see "Removing brokers" in docs/deploy/aws.md.
  for_each = local.brokers
  triggers_replace = [
    aws_autoscaling_group.this[each.key].id, aws_network_interface.this[each.key].id, aws_security_group.this.id,
  ]
  lifecycle {
    prevent_destroy = true
  }
}

output "security_group" {
  description = "ID of the brokers' security group, for additional rules."
  value       = aws_security_group.this.id
}

output "load_balancer_security_group" {
  description = "ID of a security group that admits clients and may reach the brokers, for the nlb module."
  value       = aws_security_group.load_balancer.id
}

output "addresses" {
  description = "Broker addresses by slot, for the nlb module."
  value       = { for key, i in aws_network_interface.this : key => i.private_ip }
}

output "servers" {
  description = "Value for malachi --server, MALACHI_SERVER and the Terraform provider."
  value       = join(",", [for key in sort(keys(local.brokers)) : "${lookup(var.settings, "tls_cert", "") == "" ? "http" : "https"}://${aws_network_interface.this[key].private_ip}:4040"])
}

output "kafka_bootstrap_servers" {
  description = "Value for bootstrap.servers of Kafka clients, or null without kafka."
  value       = var.kafka ? join(",", [for i in aws_network_interface.this : "${i.private_ip}:9092"]) : null
}
