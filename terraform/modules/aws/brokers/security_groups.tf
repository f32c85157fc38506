# Who may reach the brokers, directly and through the load balancer.

resource "aws_security_group" "this" {
  name        = var.name
  description = "Malachi brokers" # AWS does not allow apostrophes here
  vpc_id      = var.vpc
  tags        = var.tags
  lifecycle {
    ignore_changes = [name]
  }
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

resource "aws_vpc_security_group_ingress_rule" "kafka" {
  for_each          = toset(var.kafka ? var.clients : [])
  security_group_id = aws_security_group.this.id
  description       = "Kafka"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 9092
  to_port           = 9092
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

resource "aws_vpc_security_group_ingress_rule" "administrators" {
  for_each          = toset(var.administrators)
  security_group_id = aws_security_group.this.id
  description       = "SSH"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 22
  to_port           = 22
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

# Brokers see the load balancer's address instead of the client's, so the load balancer must check
# the client.
resource "aws_security_group" "load_balancer" {
  name        = "${var.name}-load-balancer"
  description = "Load balancer of Malachi brokers"
  vpc_id      = var.vpc
  tags        = var.tags
  lifecycle {
    ignore_changes = [name]
  }
}

resource "aws_vpc_security_group_ingress_rule" "load_balancer_clients" {
  for_each          = toset(var.clients)
  security_group_id = aws_security_group.load_balancer.id
  description       = "API"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 4040
  to_port           = 4040
}

resource "aws_vpc_security_group_egress_rule" "load_balancer" {
  security_group_id            = aws_security_group.load_balancer.id
  description                  = "API and health checks"
  referenced_security_group_id = aws_security_group.this.id
  ip_protocol                  = "tcp"
  from_port                    = 4040
  to_port                      = 4041
}

resource "aws_vpc_security_group_ingress_rule" "load_balancer" {
  security_group_id            = aws_security_group.this.id
  description                  = "API and health checks"
  referenced_security_group_id = aws_security_group.load_balancer.id
  ip_protocol                  = "tcp"
  from_port                    = 4040
  to_port                      = 4041
}
