# What the example expects to find in an AWS account. The output holds its variables.

provider "aws" {
  region = "eu-central-1"
}

resource "aws_vpc" "this" {
  cidr_block = "10.0.0.0/16"
}

resource "aws_subnet" "this" {
  for_each          = { eu-central-1a = 0, eu-central-1b = 1, eu-central-1c = 2 }
  vpc_id            = aws_vpc.this.id
  availability_zone = each.key
  cidr_block        = cidrsubnet(aws_vpc.this.cidr_block, 8, each.value)
}

resource "aws_secretsmanager_secret" "this" {
  name = "malachi"
}

output "route_table" {
  value = aws_vpc.this.main_route_table_id
}

output "variables" {
  value = {
    vpc          = aws_vpc.this.id
    subnets      = { for zone, subnet in aws_subnet.this : zone => subnet.id }
    certificates = aws_secretsmanager_secret.this.name
    image        = "ami-12c6146b"
    package      = "https://example.net/malachi.deb"
    bucket       = "logs"
  }
}
