# Brokers in three zones, their bucket, and a load balancer.

provider "aws" {
  region = var.region
}

variable "region" {
  type        = string
  default     = "eu-central-1"
  description = "Region of the VPC."
}

variable "per_zone" {
  type        = number
  default     = 1
  description = "Number of brokers in each zone."
}

variable "instance_type" {
  type        = string
  default     = "i4i.large"
  description = "Instance type with a local NVMe disk. The image and the package must have its architecture."
}

variable "vpc" {
  type = string
}

variable "network" {
  type        = string
  default     = "10.0.0.0/16"
  description = "CIDR block of the VPC."
}

variable "clients" {
  type        = list(string)
  default     = null
  description = "CIDR blocks that may reach the API. Defaults to the whole VPC."
}

variable "kafka" {
  type        = bool
  default     = false
  description = "Serve Kafka clients on port 9092 of each broker, with TLS."
}

variable "client_ca" {
  type        = bool
  default     = false
  description = "Accept client certificates from the CAs in client-ca.pem, which the secret must then contain."
}

variable "public_certificate" {
  type        = bool
  default     = false
  description = "Serve public.pem and public.key, which the secret must then contain, to clients that use one of its DNS names."
}

variable "administrators" {
  type        = list(string)
  default     = []
  description = "CIDR blocks that may reach SSH."
}

variable "key_name" {
  type        = string
  default     = null
  description = "Name of the EC2 key pair for SSH."
}

check "login" {
  assert {
    condition     = var.key_name != null && length(var.administrators) > 0
    error_message = "Upgrades and recovery need SSH: set key_name and administrators before the instances are created."
  }
}

variable "admin_keys" {
  type        = list(string)
  default     = []
  description = "Hashes from malachi key new. A cluster that is created with them enforces access control."
}

check "access" {
  assert {
    condition     = length(var.admin_keys) > 0
    error_message = "Without admin_keys, every client can read and delete every topic: set it to the hash that malachi key new prints."
  }
}

variable "subnets" {
  type        = map(string)
  description = "Private subnet ID by availability zone."
  validation {
    condition     = length(var.subnets) >= 3
    error_message = "Name a subnet in each of three zones, so that the cluster tolerates a zone failure."
  }
}

variable "s3_endpoint_route_tables" {
  type        = set(string)
  default     = []
  description = "IDs of the subnets' route tables, to create an S3 gateway endpoint for them. Leave it empty if they have one: without one, all uploads pass through the NAT gateway, which charges per GB."
}

variable "image" {
  type        = string
  description = "ID of a Debian 12 AMI."
}

variable "package" {
  type        = string
  description = "Path of the .deb package that make release builds, or its public https:// URL."
}

variable "bucket" {
  type        = string
  description = "Globally unique name of the bucket to create."
}

variable "certificates" {
  type        = string
  description = "Name of the Secrets Manager secret with the certificates. It may be empty at first; see docs/deploy/aws.md."
}

locals {
  name         = "malachi"
  is_published = startswith(var.package, "https://")

  admin_keys = length(var.admin_keys) == 0 ? {} : { admin_keys = join(",", var.admin_keys) }
  client_ca  = var.client_ca ? { tls_client_ca = "/etc/malachi/client-ca.pem" } : {}
  public_certificate = var.public_certificate ? {
    tls_public_cert = "/etc/malachi/public.pem"
    tls_public_key  = "/etc/malachi/public.key"
  } : {}
}

module "bucket" {
  source = "../../modules/aws/bucket"
  name   = var.bucket
  region = var.region
}

# It has no policy, because it carries the S3 traffic of everything in these subnets.
resource "aws_vpc_endpoint" "s3" {
  count             = length(var.s3_endpoint_route_tables) > 0 ? 1 : 0
  vpc_id            = var.vpc
  vpc_endpoint_type = "Gateway"
  service_name      = "com.amazonaws.${var.region}.s3"
  route_table_ids   = var.s3_endpoint_route_tables
  tags              = { Name = "${local.name}-s3" }
}

module "iam" {
  source     = "../../modules/aws/iam"
  name       = local.name
  bucket_arn = module.bucket.arn
}

data "aws_secretsmanager_secret" "certificates" {
  name = var.certificates
}

resource "aws_iam_role_policy" "certificates" {
  name = "certificates"
  role = module.iam.role
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "secretsmanager:GetSecretValue", Resource = data.aws_secretsmanager_secret.certificates.arn }]
  })
}

module "brokers" {
  source           = "../../modules/aws/brokers"
  name             = local.name
  vpc              = var.vpc
  subnets          = var.subnets
  image            = var.image
  instance_type    = var.instance_type
  per_zone         = var.per_zone
  package          = local.is_published ? var.package : null
  package_file     = local.is_published ? null : var.package
  role             = module.iam.role
  instance_profile = module.iam.instance_profile
  clients          = coalesce(var.clients, [var.network])
  kafka            = var.kafka
  monitors         = [var.network]
  administrators   = var.administrators
  key_name         = var.key_name
  setup            = "command -v aws >/dev/null || { apt-get update && apt-get install -y awscli; }"
  refresh          = "region='${var.region}' secret='${var.certificates}'\n${file("${path.module}/certificates.sh")}"
  settings = merge({
    bucket      = module.bucket.url
    tls_cert    = "/etc/malachi/broker.pem"
    tls_key     = "/etc/malachi/broker.key"
    tls_ca      = "/etc/malachi/ca.pem"
    gossip_keys = "/etc/malachi/gossip.keys"
  }, local.admin_keys, local.client_ca, local.public_certificate)
}

module "nlb" {
  source          = "../../modules/aws/nlb"
  name            = local.name
  vpc             = var.vpc
  subnets         = values(var.subnets)
  addresses       = module.brokers.addresses
  security_groups = [module.brokers.load_balancer_security_group]
}

output "server" {
  value = module.nlb.server
}

output "kafka_bootstrap_servers" {
  description = "Value for bootstrap.servers of Kafka clients, or null without kafka."
  value       = module.brokers.kafka_bootstrap_servers
}

output "addresses" {
  description = "Address of each broker."
  value       = module.brokers.addresses
}

output "subject_alt_name" {
  description = "The subjectAltName for the brokers' certificate."
  value       = module.nlb.subject_alt_name
}
