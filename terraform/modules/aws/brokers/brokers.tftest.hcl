# The runs only plan, because deletion protection would fail the cleanup after an apply.
mock_provider "aws" {
  override_during = plan
  mock_resource "aws_launch_template" {
    defaults = { id = "lt-1" }
  }
  mock_resource "aws_network_interface" {
    defaults = { private_ip = "10.0.0.7" }
  }
}

variables {
  name             = "malachi"
  vpc              = "vpc-1"
  subnets          = { eu-central-1a = "subnet-a", eu-central-1b = "subnet-b", eu-central-1c = "subnet-c" }
  image            = "ami-1"
  instance_profile = "malachi"
  package          = "https://example.net/malachi.deb"
  clients          = ["10.0.0.0/16"]
  settings = {
    tls_cert    = "/etc/malachi/broker.pem"
    tls_key     = "/etc/malachi/broker.key"
    tls_ca      = "/etc/malachi/ca.pem"
    gossip_keys = "/etc/malachi/gossip.keys"
    bucket      = "s3://logs?region=eu-central-1"
  }
}

run "one_group_a_zone" {
  command = plan
  assert {
    condition     = length(aws_autoscaling_group.this) == 3 && alltrue([for key, g in aws_autoscaling_group.this : g.max_size == 1 && startswith(key, one(g.availability_zones))])
    error_message = "There is not one machine in each zone."
  }
  assert {
    condition     = alltrue([for t in aws_launch_template.this : t.metadata_options[0].http_tokens == "required"])
    error_message = "IMDSv1 is enabled."
  }
  assert {
    condition     = yamldecode(base64decode(regex("settings='(.*)'", base64decode(aws_launch_template.this["eu-central-1b-0"].user_data))[0])).attributes == "zone=eu-central-1b"
    error_message = "The broker does not know its zone."
  }
  assert {
    condition     = alltrue([for key, t in aws_launch_template.this : strcontains(base64decode(t.user_data), "\nslot='${key}'\n")])
    error_message = "The broker does not know its slot."
  }
  assert {
    condition = alltrue([for text in concat([aws_security_group.this.description], [for r in merge(aws_vpc_security_group_ingress_rule.clients, aws_vpc_security_group_ingress_rule.brokers) : r.description]) :
    can(regex("^[a-zA-Z0-9. _:/()#,@+=&;{}!$*-]{1,255}$", text))])
    error_message = "AWS refuses a description of the security group."
  }
  assert {
    condition     = output.servers == "https://10.0.0.7:4040,https://10.0.0.7:4040,https://10.0.0.7:4040"
    error_message = "Servers: ${output.servers}"
  }
}

run "own_attributes_are_kept" {
  command = plan
  variables {
    settings = { insecure = true, attributes = "rack=r7, zone=x,disk=nvme" }
    refresh  = "fetch"
  }
  assert {
    condition     = yamldecode(base64decode(regex("settings='(.*)'", base64decode(aws_launch_template.this["eu-central-1b-0"].user_data))[0])).attributes == "zone=eu-central-1b,disk=nvme,rack=r7"
    error_message = "The attributes are not merged."
  }
  assert {
    condition     = strcontains(base64decode(aws_launch_template.this["eu-central-1b-0"].user_data), "\nrefresh='${base64encode("fetch")}'\n")
    error_message = "The instances do not get the refresh commands."
  }
  expect_failures = [check.settings]
}

run "admin_keys_reach_the_brokers" {
  command = plan
  variables {
    settings = { insecure = true, admin_keys = "sha256:abababababababababababababababababababababababababababababababab" }
  }
  assert {
    condition     = yamldecode(base64decode(regex("settings='(.*)'", base64decode(aws_launch_template.this["eu-central-1b-0"].user_data))[0])).admin_keys == var.settings.admin_keys
    error_message = "The brokers do not get admin_keys."
  }
}

run "a_key_is_refused_as_a_hash" {
  command = plan
  variables {
    settings = { insecure = true, admin_keys = "mlk_0123" }
  }
  expect_failures = [var.settings]
}

run "ignored_settings_are_reported" {
  command = plan
  variables {
    settings = { insecure = true, data = "/srv" }
  }
  expect_failures = [check.settings]
}

run "one_slot_for_all_is_ignored" {
  command = plan
  variables {
    settings = { insecure = true, slot = "same" }
  }
  assert {
    condition     = !can(yamldecode(base64decode(regex("settings='(.*)'", base64decode(aws_launch_template.this["eu-central-1b-0"].user_data))[0])).slot)
    error_message = "All brokers get the same slot."
  }
  expect_failures = [check.settings]
}

run "one_subnet_for_three_zones_is_refused" {
  command = plan
  variables {
    subnets = { a = "subnet-a", b = "subnet-a", c = "subnet-a" }
  }
  expect_failures = [var.subnets]
}

run "fewer_than_three_brokers_are_refused" {
  command = plan
  variables {
    subnets  = { a = "subnet-a" }
    per_zone = 2
  }
  expect_failures = [aws_autoscaling_group.this]
}

run "two_zones_and_fractions_are_refused" {
  command = plan
  variables {
    subnets  = { a = "subnet-a", b = "subnet-b" }
    per_zone = 1.5
  }
  expect_failures = [var.subnets, var.per_zone]
}

run "without_certificates_it_must_be_said" {
  command = plan
  variables {
    settings = {}
  }
  expect_failures = [var.settings]
}

run "kafka_clients_reach_each_broker" {
  command = plan
  variables {
    kafka = true
  }
  assert {
    condition     = yamldecode(base64decode(regex("settings='(.*)'", base64decode(aws_launch_template.this["eu-central-1b-0"].user_data))[0])).kafka == "0.0.0.0:9092"
    error_message = "The listener is off."
  }
  assert {
    condition     = aws_vpc_security_group_ingress_rule.kafka["10.0.0.0/16"].to_port == 9092 && output.kafka_bootstrap_servers == "10.0.0.7:9092,10.0.0.7:9092,10.0.0.7:9092"
    error_message = "Clients cannot reach the listeners."
  }
}

run "one_kafka_address_for_all_is_refused" {
  command = plan
  variables {
    settings = { insecure = true, kafka_advertise = "same:9092" }
  }
  expect_failures = [var.settings]
}

run "one_listener_address_for_all_is_refused" {
  command = plan
  variables {
    settings = { insecure = true, kafka_listeners = "outside://0.0.0.0:9094?advertise=same:9094" }
  }
  expect_failures = [var.settings]
}

run "a_client_ca_without_tls_is_refused" {
  command = plan
  variables {
    settings = { insecure = true, tls_client_ca = "/etc/malachi/client-ca.pem" }
  }
  expect_failures = [var.settings]
}

run "a_public_certificate_without_its_key_is_refused" {
  command = plan
  variables {
    settings = { insecure = true, tls_cert = "a.pem", tls_key = "a.key", tls_public_cert = "b.pem" }
  }
  expect_failures = [var.settings]
}
