# Brokers on instances with local NVMe disks. Each has a persistent address, and an Auto Scaling
# group that replaces a failed instance. The replacement joins with an empty disk.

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
  description = "Prefix of all resource names."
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
}

variable "per_zone" {
  type        = number
  default     = 1
  description = "Number of brokers per zone."
}

variable "image" {
  type        = string
  description = "ID of a Debian or Ubuntu AMI."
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
  description = "URL of Malachi's .deb, which make release builds."
  validation {
    condition     = startswith(var.package, "https://") && endswith(var.package, ".deb")
    error_message = "Must be an https:// URL that ends with .deb."
  }
}

variable "setup" {
  type        = string
  default     = ""
  description = "Shell commands to run as root before the broker starts, for example to fetch certificates. They are retried until all succeed."
}

variable "settings" {
  type        = map(string)
  description = "Broker settings. Must include tls_cert, tls_key, tls_ca and gossip_keys, or insecure = true."
  validation {
    condition     = lookup(var.settings, "insecure", "false") == "true" || alltrue([for key in ["tls_cert", "tls_key", "tls_ca", "gossip_keys"] : contains(keys(var.settings), key)])
    error_message = "Set tls_cert, tls_key, tls_ca and gossip_keys, and fetch the files in setup; or set insecure = true to run without TLS."
  }
}

variable "clients" {
  type        = list(string)
  description = "CIDR blocks that may reach the API, such as 10.0.0.0/16."
}

variable "monitors" {
  type        = list(string)
  default     = []
  description = "CIDR blocks that may reach the operations port: Prometheus and the load balancer's subnets."
}

variable "tags" {
  type    = map(string)
  default = {}
}

locals {
  brokers = merge([for zone, subnet in var.subnets : { for i in range(var.per_zone) : "${zone}-${i}" => { zone = zone, subnet = subnet } }]...)
  peers   = [for key in sort(keys(local.brokers)) : "${aws_network_interface.this[key].private_ip}:4042"]
}

resource "aws_security_group" "this" {
  name        = var.name
  description = "Malachi brokers" # AWS does not allow apostrophes here
  vpc_id      = var.vpc
  tags        = var.tags
}

resource "aws_vpc_security_group_ingress_rule" "clients" {
  for_each          = toset(var.clients)
  security_group_id = aws_security_group.this.id
  description       = "API"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 4040
  to_port           = 4040
}

resource "aws_vpc_security_group_ingress_rule" "monitors" {
  for_each          = toset(var.monitors)
  security_group_id = aws_security_group.this.id
  description       = "Operations"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 4041
  to_port           = 4041
}

resource "aws_vpc_security_group_ingress_rule" "brokers" {
  for_each                     = toset(["tcp", "udp"])
  security_group_id            = aws_security_group.this.id
  description                  = "Between brokers"
  referenced_security_group_id = aws_security_group.this.id
  ip_protocol                  = each.value
  from_port                    = 4040
  to_port                      = 4044
}

resource "aws_vpc_security_group_egress_rule" "all" {
  security_group_id = aws_security_group.this.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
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
  update_default_version = true
  user_data = base64encode(join("\n", [
    "#!/bin/bash",
    "package='${var.package}'",
    "setup='${base64encode(var.setup)}'",
    "settings='${base64encode(yamlencode(merge({
      bootstrap_expect = length(local.brokers)
      founders         = local.peers
      join             = local.peers
      }, var.settings, {
      data       = "/var/lib/malachi/data"
      api        = "0.0.0.0:4040"
      ops        = "0.0.0.0:4041"
      rpc        = "0.0.0.0:4042"
      raft       = "0.0.0.0:4043"
      gossip     = "0.0.0.0:4044"
      advertise  = aws_network_interface.this[each.key].private_ip
      attributes = "zone=${each.value.zone}"
    })))}'",
    file("${path.module}/boot.sh"),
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
}

# One instance per group, because a network interface attaches to only one. Template changes apply
# only to new instances.
resource "aws_autoscaling_group" "this" {
  for_each           = local.brokers
  name               = "${var.name}-${each.key}"
  availability_zones = [each.value.zone]
  min_size           = 1
  max_size           = 1
  health_check_type  = "EC2"
  launch_template {
    id      = aws_launch_template.this[each.key].id
    version = aws_launch_template.this[each.key].latest_version
  }
  # Keep the network rules until the instances have terminated.
  depends_on = [aws_vpc_security_group_ingress_rule.brokers, aws_vpc_security_group_egress_rule.all]
}

output "addresses" {
  description = "Broker addresses, for the nlb module."
  value       = { for key, i in aws_network_interface.this : key => i.private_ip }
}

output "servers" {
  description = "Value for malachi --server, MALACHI_SERVER and the Terraform provider."
  value       = join(",", [for key in sort(keys(local.brokers)) : "${lookup(var.settings, "tls_cert", "") == "" ? "http" : "https"}://${aws_network_interface.this[key].private_ip}:4040"])
}
