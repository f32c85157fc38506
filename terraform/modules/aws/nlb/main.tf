# One address for the API of all brokers. TLS passes through and terminates at the brokers. Clients
# with discovery, such as the Go client, also connect to brokers directly.

terraform {
  required_version = ">= 1.5"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 5.23"
    }
  }
}

variable "name" {
  type        = string
  description = "Name of the load balancer. An existing one keeps its name, and so its address."
}

variable "vpc" {
  type = string
}

variable "subnets" {
  type        = list(string)
  description = "Subnet IDs, one per zone."
}

variable "addresses" {
  type        = map(string)
  description = "Broker addresses from the brokers module."
}

variable "security_groups" {
  type        = list(string)
  default     = []
  description = "The brokers module's load_balancer_security_group. Adding the first group or removing the last replaces the load balancer."
}

check "security_groups" {
  assert {
    condition     = length(var.security_groups) > 0
    error_message = "security_groups is empty, so clients does not restrict access through the load balancer: see \"Upgrading the modules\" in docs/terraform.md."
  }
}

variable "tls" {
  type        = bool
  default     = true
  description = "Whether the brokers use TLS."
}

variable "zone_affinity" {
  type        = bool
  default     = false
  description = "Connect clients to the brokers of their own zone while it has a healthy one. Each broker's zone needs a subnet."
}

variable "tags" {
  type    = map(string)
  default = {}
}

locals {
  # Adding the first security group replaces a load balancer, but the provider does not plan that
  # while the group's ID is unknown. This is always true but unknown for just as long, which makes
  # the plan show the replacement.
  internal = substr(concat(var.security_groups, [""])[0], 0, 0) == ""
}

resource "aws_lb" "this" {
  name                             = var.name
  internal                         = local.internal
  load_balancer_type               = "network"
  subnets                          = var.subnets
  security_groups                  = var.security_groups
  enable_cross_zone_load_balancing = !var.zone_affinity
  dns_record_client_routing_policy = var.zone_affinity ? "availability_zone_affinity" : "any_availability_zone"
  tags                             = var.tags
  lifecycle {
    ignore_changes = [name]
  }
}

resource "aws_lb_target_group" "this" {
  name        = var.name
  vpc_id      = var.vpc
  target_type = "ip"
  port        = 4040
  protocol    = "TCP"
  tags        = var.tags
  # A stopping broker fails its readiness check and finishes its own calls.
  deregistration_delay = 30
  health_check {
    protocol            = var.tls ? "HTTPS" : "HTTP"
    port                = 4041
    path                = "/readyz"
    interval            = 10
    timeout             = 5 # must be below the interval; the default is 10
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }
  lifecycle {
    ignore_changes = [name]
  }
}

resource "aws_lb_target_group_attachment" "this" {
  for_each         = var.addresses
  target_group_arn = aws_lb_target_group.this.arn
  target_id        = each.value
}

resource "aws_lb_listener" "this" {
  load_balancer_arn = aws_lb.this.arn
  port              = 4040
  protocol          = "TCP"
  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.this.arn
  }
}

output "server" {
  description = "Address of the load balancer, for clients."
  value       = "${var.tls ? "https" : "http"}://${aws_lb.this.dns_name}:4040"
}

output "subject_alt_name" {
  description = "OpenSSL subjectAltName that covers all brokers and the load balancer."
  value       = join(",", concat([for key in sort(keys(var.addresses)) : "IP:${var.addresses[key]}"], ["DNS:${aws_lb.this.dns_name}"]))
}
