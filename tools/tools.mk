# The tools that the checks and benchmarks install into .tools. None is linked into the product.

# A tool depends on a file that is named after its version, so only a new version reinstalls it.
.tools/versions/%:
	@mkdir -p $(@D) && rm -f $(@D)/* && touch $@

# Usage: $(eval $(call go_tool,NAME,PACKAGE,VERSION))
define go_tool
.tools/$(1): .tools/versions/$(1)/$(3)
	GOBIN="$$$$REPO_ROOT"/.tools go install $(2)@$(3)
	@touch $$@
endef

$(eval $(call go_tool,actionlint,github.com/rhysd/actionlint/cmd/actionlint,v1.7.12))
$(eval $(call go_tool,golangci-lint,github.com/golangci/golangci-lint/v2/cmd/golangci-lint,v2.16.0))
$(eval $(call go_tool,gotestsum,gotest.tools/gotestsum,v1.13.0))
$(eval $(call go_tool,grpcurl,github.com/fullstorydev/grpcurl/cmd/grpcurl,v1.9.4))
$(eval $(call go_tool,nats-server,github.com/nats-io/nats-server/v2,v2.15.4))
$(eval $(call go_tool,protoc-gen-openapiv2,github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-openapiv2,v2.35.0))
# The S3 server of the tests.
$(eval $(call go_tool,versitygw,github.com/versity/versitygw/cmd/versitygw,v1.12.0))
# The Google Cloud Storage emulator of the tests.
$(eval $(call go_tool,fake-gcs-server,github.com/fsouza/fake-gcs-server,v1.56.1))

# These tools come from conda-forge, and need micromamba.
CONDA := micromamba create -y -q -c conda-forge --override-channels
MINIO_VERSION := 2025.01.20.14.49.07
MINIO_CLIENT_VERSION := 2025.08.13.08.35.41
HELM_VERSION := 4.2.0
KUBERNETES_VERSION := 1.34.3
ETCD_VERSION := 3.4.16
AWS_PROVIDER_VERSION := 6.46.0

.tools/minio: .tools/versions/minio/$(MINIO_VERSION)
	$(CONDA) -p .tools/conda minio-server=$(MINIO_VERSION)
	ln -f .tools/conda/bin/minio $@ && touch $@

.tools/minio-client: .tools/versions/minio-client/$(MINIO_CLIENT_VERSION)
	$(CONDA) -p "$$REPO_ROOT"/$@ minio-client=$(MINIO_CLIENT_VERSION) && touch $@

MDBOOK_VERSION := 0.5.2
.tools/mdbook: .tools/versions/mdbook/$(MDBOOK_VERSION)
	$(CONDA) -p .tools/conda-mdbook mdbook=$(MDBOOK_VERSION)
	ln -f .tools/conda-mdbook/bin/mdbook $@ && touch $@

# The emulator of Azure Blob Storage, from npm.
AZURITE_VERSION := 3.38.0
.tools/azurite: .tools/versions/azurite/$(AZURITE_VERSION)
	npm install --prefix $@ --ignore-scripts --no-audit --no-fund --loglevel=error azurite@$(AZURITE_VERSION) \
	  || { rm -rf $@; exit 1; }
	@touch $@

OPENTOFU_VERSION := 1.11.5
.tools/tofu: .tools/versions/tofu/$(OPENTOFU_VERSION)
	$(CONDA) -p .tools/conda-tofu opentofu=$(OPENTOFU_VERSION)
	ln -f .tools/conda-tofu/bin/tofu $@ && touch $@

# A helm on PATH works too.
.tools/helm: .tools/versions/helm/$(HELM_VERSION)
	$(CONDA) -p .tools/conda-helm kubernetes-helm=$(HELM_VERSION)
	ln -f .tools/conda-helm/bin/helm $@ && touch $@

# The Kubernetes API server and etcd, to install the chart into.
.tools/kube: .tools/versions/kube/$(KUBERNETES_VERSION)-$(ETCD_VERSION)
	$(CONDA) -p $@ kubernetes-server=$(KUBERNETES_VERSION) etcd=$(ETCD_VERSION)
	@touch $@

# For the tests of the Terraform modules (1.3 GB).
.tools/aws-provider: .tools/versions/aws-provider/$(AWS_PROVIDER_VERSION)
	$(CONDA) -p $@ terraform-provider-aws=$(AWS_PROVIDER_VERSION)
	@touch $@

# The AWS emulator that those tests apply against, and the AWS CLI. Needs python3.
MOTO_VERSION := 5.2.7
AWS_CLI_VERSION := 1.46.3
.tools/moto: .tools/versions/moto/$(MOTO_VERSION)-$(AWS_CLI_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q 'moto[ec2,s3]==$(MOTO_VERSION)' flask==3.1.3 flask-cors==6.1.0 \
	  awscli==$(AWS_CLI_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

.tools/protoc-gen-go: go.mod
	go build -o $@ google.golang.org/protobuf/cmd/protoc-gen-go

.tools/protoc-gen-connect-go: go.mod
	go build -o $@ connectrpc.com/connect/v2/cmd/protoc-gen-connect-go

.tools/protoc-gen-py: tools/requirements.txt
	python3 -m venv $@ && $@/bin/pip install -q -r $< || { rm -rf $@; exit 1; }
	@touch $@

tools/node_modules/.bin/buf: tools/package-lock.json
	cd tools && npm ci --no-audit --no-fund --loglevel=error
	@touch $@

# Jars from Maven Central. Needs Java 25 and Maven.
.tools/kafka: e2e/bench/pom.xml
.tools/kafka-java: e2e/kafka/testdata/java.xml
.tools/kafka-mirror: e2e/kafka/testdata/mirror.xml
.tools/kafka-flink: e2e/kafka/testdata/flink.xml
.tools/avro-java: e2e/schemas/testdata/avro.xml
.tools/apicurio-java: e2e/schemas/testdata/apicurio.xml
.tools/iceberg-spark: cmd/malachi/iceberg/testdata/spark.xml
.tools/iceberg-catalog: cmd/malachi/iceberg/testdata/catalog.xml
.tools/kafka .tools/kafka-java .tools/kafka-mirror .tools/kafka-flink .tools/avro-java .tools/apicurio-java \
  .tools/iceberg-spark .tools/iceberg-catalog:
	rm -rf $@
	mvn -q -B -f $< org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies \
	  -DoutputDirectory="$$REPO_ROOT"/$@ || { rm -rf $@; exit 1; }

.tools/java-worker: examples/java/pom.xml $(wildcard examples/java/src/main/java/* proto/malachi/v1/*)
	rm -rf $@
	mvn -q -B -f $< -Dtarget="$$REPO_ROOT"/$@ compile || { rm -rf $@; exit 1; }

CONFLUENT_KAFKA_VERSION := 2.17.0
KAFKA_PYTHON_VERSION := 3.0.13
.tools/kafka-python: .tools/versions/kafka-python/$(CONFLUENT_KAFKA_VERSION)-$(KAFKA_PYTHON_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q --only-binary :all: confluent-kafka==$(CONFLUENT_KAFKA_VERSION) \
	  kafka-python==$(KAFKA_PYTHON_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

.tools/schema-python: .tools/versions/schema-python/$(CONFLUENT_KAFKA_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q --no-compile \
	  'confluent-kafka[avro,json,protobuf]==$(CONFLUENT_KAFKA_VERSION)' || { rm -rf $@; exit 1; }
	@touch $@

# Installs the programs that the tests of schemas run.
.PHONY: schema-programs
schema-programs: .tools/avro-java .tools/apicurio-java .tools/schema-python

KASKADE_VERSION := 5.1.0
TEXTUAL_VERSION := 8.2.8
.tools/kaskade: .tools/versions/kaskade/$(KASKADE_VERSION)-$(TEXTUAL_VERSION)-$(CONFLUENT_KAFKA_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q --no-compile --only-binary :all: kaskade==$(KASKADE_VERSION) \
	  textual==$(TEXTUAL_VERSION) confluent-kafka==$(CONFLUENT_KAFKA_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

KAFKAJS_VERSION := 2.2.4
.tools/kafkajs: .tools/versions/kafkajs/$(KAFKAJS_VERSION)
	npm install --prefix $@ --no-audit --no-fund --loglevel=error kafkajs@$(KAFKAJS_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

.tools/sarama: $(wildcard e2e/kafka/testdata/sarama/*)
	go build -C $(<D) -o "$$REPO_ROOT"/$@ .

# go install refuses this module, because it has a replace directive.
KAFKA_PROVIDER_VERSION := v0.13.1
KAFKA_PROVIDER := github.com/Mongey/terraform-provider-kafka@$(KAFKA_PROVIDER_VERSION)
.tools/terraform-provider-kafka: .tools/versions/terraform-provider-kafka/$(KAFKA_PROVIDER_VERSION)
	go mod download $(KAFKA_PROVIDER)
	go build -C "$$(go list -m -f '{{.Dir}}' $(KAFKA_PROVIDER))" -o "$$REPO_ROOT"/$@ .
	@touch $@

KAFKA_PROGRAMS := kafka kafka-java kafka-mirror kafka-flink kafka-python kafkajs kaskade sarama terraform-provider-kafka
# Installs the programs that the long tests of e2e/kafka run (Java 25, Maven, python3, npm).
.PHONY: kafka-programs
kafka-programs: $(addprefix .tools/,$(KAFKA_PROGRAMS))

# Two readers of Iceberg tables. DuckDB's extensions exist only for some of its versions. Needs python3.
ICEBERG_DUCKDB_VERSION := 2.0.0
PYICEBERG_VERSION := 0.12.0
.tools/iceberg-readers: .tools/versions/iceberg-readers/$(ICEBERG_DUCKDB_VERSION)-$(PYICEBERG_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q 'pyiceberg[pyarrow]==$(PYICEBERG_VERSION)' \
	  $(addsuffix ==$(ICEBERG_DUCKDB_VERSION),duckdb duckdb-extensions $(addprefix duckdb-extension-,iceberg avro httpfs)) \
	  || { rm -rf $@; exit 1; }
	@touch $@
