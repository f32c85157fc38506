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

variable "kafka" {
  type        = bool
  default     = false
  description = "Serve Kafka clients on kafka_port."
}

variable "kafka_port" {
  type        = number
  default     = 9092
  description = "Kafka port of the first broker. Each further broker adds 100."
}

variable "settings" {
  type        = map(string)
  default     = {}
  description = "Settings of every broker, such as tls_cert, tls_key, tls_client_ca and admin_keys."
  validation {
    condition     = length(setintersection(keys(var.settings), ["data", "api", "ops", "rpc", "raft", "gossip", "kafka", "bucket", "slot"])) == 0
    error_message = "The module sets the data directory, the listen addresses, the bucket and the slot: use its variables instead."
  }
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
  peers = join(",", [for i in range(var.nodes) : "127.0.0.1:${var.port + 100 * i + 2}"])
  kafka = [for i in range(var.nodes) : "127.0.0.1:${var.kafka_port + 100 * i}"]

  # malachi dev takes no settings, so with any, each broker is a malachi server with one of these
  # configurations. They have the directories and ports of dev, so a cluster keeps its records.
  configs = [for i in range(var.nodes) : jsonencode(merge(
    { vnodes = "4", disk_reserve = "64MiB", memory = "1GiB" },
    { for j, name in ["api", "ops", "rpc", "raft", "gossip"] : name => "127.0.0.1:${var.port + 100 * i + j}" },
    var.nodes == 1 ? { data = "${abspath(var.folder)}/data-1", bootstrap = "true" } : {
      data                  = "${abspath(var.folder)}/data-${var.nodes}/node${i + 1}"
      slot                  = "node${i + 1}"
      bootstrap_expect      = tostring(var.nodes)
      founders              = local.peers
      join                  = local.peers
    },
    var.kafka ? { kafka = local.kafka[i], kafka_ignore_guarantees = "true" } : {},
    var.settings,
  ))]

  # Unused options add no key, because that would restart the processes of an existing state.
  options = {
    KAFKA   = var.kafka ? local.kafka[0] : ""
    CONFIGS = length(var.settings) > 0 ? join("\n", local.configs) : ""
  }
  settings = merge({ for name, value in local.options : name => value if value != "" }, {
    SCRIPT    = abspath("${path.module}/processes.sh")
    FOLDER    = abspath(var.folder)
    MALACHI   = var.malachi
    NODES     = tostring(var.nodes)
    API       = "127.0.0.1:${var.port}"
    VERSITYGW = var.versitygw
    S3        = "127.0.0.1:${var.s3_port}"
  })
}

resource "terraform_data" "processes" {
  input            = local.settings
  triggers_replace = { for name, value in local.settings : name => value if name != "SCRIPT" }

  provisioner "local-exec" {
    command     = "sh \"$SCRIPT\" start"
    environment = merge(local.options, self.input)
  }

  provisioner "local-exec" {
    when        = destroy
    command     = "sh \"$SCRIPT\" stop"
    environment = self.input
  }
}

output "server" {
  description = "Value for the provider's server attribute."
  value       = join(",", [for i in range(var.nodes) : "${lookup(var.settings, "tls_cert", "") == "" ? "http" : "https"}://127.0.0.1:${var.port + 100 * i}"])
  depends_on  = [terraform_data.processes] # makes dependents wait for the brokers
}

output "kafka_bootstrap_servers" {
  description = "Value for bootstrap.servers of Kafka clients, or null without kafka."
  value       = var.kafka ? join(",", local.kafka) : null
  depends_on  = [terraform_data.processes]
}
