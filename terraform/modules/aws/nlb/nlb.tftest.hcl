mock_provider "aws" {
  mock_resource "aws_lb" {
    defaults = { dns_name = "malachi.elb.amazonaws.com", arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:loadbalancer/net/m/1" }
  }
  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:targetgroup/m/1" }
  }
}

run "ready_brokers_only" {
  variables {
    name            = "malachi"
    vpc             = "vpc-1"
    security_groups = ["sg-1"]
    subnets         = ["subnet-a"]
    addresses       = { a-0 = "10.0.0.7", b-0 = "10.0.1.7" }
  }
  assert {
    condition     = aws_lb.this.internal
    error_message = "The load balancer faces the internet."
  }
  assert {
    condition     = aws_lb_target_group.this.health_check[0].path == "/readyz" && tostring(aws_lb_target_group.this.health_check[0].port) == "4041"
    error_message = "Traffic is sent to brokers that are not ready."
  }
  assert {
    condition     = aws_lb_target_group.this.health_check[0].timeout < aws_lb_target_group.this.health_check[0].interval
    error_message = "AWS refuses the health check."
  }
  assert {
    condition     = length(aws_lb_target_group_attachment.this) == 2 && output.server == "https://malachi.elb.amazonaws.com:4040"
    error_message = "Not all brokers are behind ${output.server}."
  }
  assert {
    condition     = output.subject_alt_name == "IP:10.0.0.7,IP:10.0.1.7,DNS:malachi.elb.amazonaws.com"
    error_message = "Callers refuse a certificate for ${output.subject_alt_name}."
  }
}

run "zone_affinity" {
  variables {
    name            = "malachi"
    vpc             = "vpc-1"
    security_groups = ["sg-1"]
    subnets         = ["subnet-a"]
    addresses       = { a-0 = "10.0.0.7" }
    zone_affinity   = true
  }
  assert {
    condition     = !aws_lb.this.enable_cross_zone_load_balancing && aws_lb.this.dns_record_client_routing_policy == "availability_zone_affinity"
    error_message = "Connections leave their zone."
  }
}
