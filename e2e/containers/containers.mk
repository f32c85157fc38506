# Tests of the image, the chart and the Compose file on real engines. See README.md.

COREDNS_VERSION := 1.8.4
COMPOSE_VERSION := 2.40.1
MC_VERSION := 2025.08.13.08.35.41
.tools/containers: .tools/versions/containers/$(KUBERNETES_VERSION)-$(COREDNS_VERSION)-$(COMPOSE_VERSION)-$(MC_VERSION)
	$(CONDA) -p "$$REPO_ROOT"/$@ kubernetes-client=$(KUBERNETES_VERSION) coredns=$(COREDNS_VERSION) \
	  docker-compose=$(COMPOSE_VERSION) minio-client=$(MC_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

.tools/node:
	e2e/containers/node/unpack.sh $@ containerd containernetworking-plugins docker.io iptables runc

.tools/busybox:
	e2e/containers/node/unpack.sh $@ busybox-static

.PHONY: container-programs
container-programs: $(addprefix .tools/,busybox containers helm kube minio node)

IMAGES := bin/containers
BUILD_IMAGE := go run -C tools ./release -image-and-chart

# Builds the images and charts of the container tests.
.PHONY: container-images
container-images: $(IMAGES)/current $(IMAGES)/0.8.0 $(IMAGES)/tools.tar $(IMAGES)/load.tar

# This file changes only when the image or the chart would.
$(IMAGES)/current.inputs: build
	@mkdir -p $(@D)
	@find bin/malachi $(ICEBERG) deploy/helm/malachi tools/release -type f | sort | xargs cksum >$@.new
	@if cmp -s $@.new $@; then rm $@.new; else mv $@.new $@; fi

# The renames keep an interrupted build from counting as complete.
$(IMAGES)/current: $(IMAGES)/current.inputs
	$(BUILD_IMAGE) -out ../$@.new
	rm -rf $@ && mv $@.new $@

$(IMAGES)/0.8.0:
	sources=$$(mktemp -d) && trap 'rm -rf "$$sources"' EXIT && \
	  git clone -q --shared --no-checkout . "$$sources" && git -C "$$sources" checkout -q 0af4f454 && \
	  $(BUILD_IMAGE) -root "$$sources" -out ../$@.new
	mv $@.new $@

$(IMAGES)/tools.tar: e2e/containers/image.sh .tools/busybox .tools/containers .tools/minio
	@mkdir -p $(@D)
	$< localhost/malachi-test-tools:1 $@ .tools/minio .tools/containers/bin/mc prometheus kcat

.PHONY: $(IMAGES)/load.tar
$(IMAGES)/load.tar: .tools/busybox
	go build -o $(IMAGES)/load ./e2e/containers/load
	e2e/containers/image.sh localhost/malachi-test-load:1 $@ $(IMAGES)/load

# The value of a variable on make's command line. The environment may name a production cluster.
explicit = $(if $(filter command line,$(origin $(1))),$($(1)))
CONTAINER_TEST = go test -count=1 -vet=off -v -parallel 4 -timeout 20m $(if $(call explicit,NAME),-run '$(NAME)')

.PHONY: kubernetes-test
kubernetes-test: build container-images ## Test: test the chart on the built-in node (root), or with KUBECONFIG=file LOAD_IMAGE='kind load image-archive'; NAME=regexp selects tests
ifeq ($(call explicit,KUBECONFIG),)
kubernetes-test: container-programs
	$(CONTAINER_TEST) -exec "'$$REPO_ROOT/e2e/containers/node.sh' kubernetes" ./e2e/containers/kubernetes
else
kubernetes-test: .tools/containers .tools/helm
	$(if $(call explicit,LOAD_IMAGE),,$(error KUBECONFIG needs LOAD_IMAGE, such as 'kind load image-archive'))
	PATH="$$REPO_ROOT/.tools/containers/bin:$$REPO_ROOT/.tools/conda-helm/bin:$$PATH" TEST_LOAD_IMAGE="$$LOAD_IMAGE" \
	  TEST_KUBECONFIG='$(abspath $(KUBECONFIG))' $(CONTAINER_TEST) ./e2e/containers/kubernetes
endif

.PHONY: compose-test
compose-test: build $(IMAGES)/current $(IMAGES)/tools.tar ## Test: test the Compose file and the image on the built-in engine (root), or with DOCKER_HOST=unix:///var/run/docker.sock
ifeq ($(call explicit,DOCKER_HOST),)
compose-test: container-programs
	$(CONTAINER_TEST) -exec "'$$REPO_ROOT/e2e/containers/node.sh' docker" ./e2e/containers/compose
else
compose-test:
	TEST_DOCKER_HOST='$(DOCKER_HOST)' TEST_DOCKER_BUILT_IN= $(CONTAINER_TEST) ./e2e/containers/compose
endif
