# Brokers and an S3 server as local processes on loopback, for testing a configuration.

variable "folder" {
  type        = string
  description = "Directory for data, logs and PID files. It is kept on destroy."
}

variable "malachi" {
  type        = string
  default     = "malachi"
  description = "Path of the malachi binary, or its name if it is in the PATH."
}

variable "nodes" {
  type        = number
  default     = 1
  description = "Number of brokers: 1, or 3 to 9. Changing it creates a separate cluster."
}

variable "port" {
  type        = number
  default     = 4040
  description = "API port of the first broker, which also uses the next four. Each further broker adds 100."
}

variable "versitygw" {
  type        = string
  default     = ""
  description = "Path of the versitygw S3 server (make .tools/versitygw). If unset, the bucket is a directory."
}

variable "s3_port" {
  type        = number
  default     = 7070
  description = "Port of the S3 server."
}

locals {
  settings = {
    SCRIPT    = abspath("${path.module}/processes.sh")
    FOLDER    = abspath(var.folder)
    MALACHI   = var.malachi
    NODES     = tostring(var.nodes)
    API       = "127.0.0.1:${var.port}"
    VERSITYGW = var.versitygw
    S3        = "127.0.0.1:${var.s3_port}"
  }
}

resource "terraform_data" "processes" {
  input            = local.settings
  triggers_replace = { for name, value in local.settings : name => value if name != "SCRIPT" }

  provisioner "local-exec" {
    command     = "sh \"$SCRIPT\" start"
    environment = self.input
  }

  provisioner "local-exec" {
    when        = destroy
    command     = "sh \"$SCRIPT\" stop"
    environment = self.input
  }
}

output "server" {
  description = "Value for the provider's server attribute."
  value       = join(",", [for i in range(var.nodes) : "http://127.0.0.1:${var.port + 100 * i}"])
  depends_on  = [terraform_data.processes] # makes dependents wait for the brokers
}
