package main

import (
	"bytes"
	"context"
	"encoding/pem"
	"io"
	"path/filepath"
	"strings"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// imageUser is the container's user. It must match deploy/compose and the Helm chart.
const imageUser = 10001

// imageTag converts the version to a valid image tag.
func (r *release) imageTag() string { return strings.ReplaceAll(r.version, "+", "-") }

// images builds archives for `docker load` that contain only the programs and CA certificates.
func (r *release) images(context.Context) error {
	for _, t := range r.targets {
		if t.os != "linux" {
			continue
		}
		image, err := r.image(t)
		if err != nil {
			return err
		}
		tag, err := name.NewTag("malachi:" + r.imageTag())
		if err != nil {
			return err
		}
		if err := tarball.WriteToFile(r.file(t, ".image.tar"), tag, image); err != nil {
			return err
		}
	}
	return nil
}

func (r *release) image(t target) (v1.Image, error) {
	var roots bytes.Buffer
	for root := range bundle.Roots() {
		if root.Constraint != nil { // which a file can't express
			continue
		}
		if err := pem.Encode(&roots, &pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate}); err != nil {
			return nil, err
		}
	}
	image := empty.Image
	var programs []item
	for _, p := range r.programs(t) {
		if p.binary != r.provider(t) {
			programs = append(programs, item{name: "usr/bin/" + filepath.Base(p.binary), source: p.binary, mode: 0o755})
		}
	}
	for _, items := range [][]item{{
		{name: "data/", mode: 0o750, owner: imageUser},
		{name: "tmp/", mode: 0o1777},
		{name: "etc/", mode: 0o755},
		{
			name: "etc/passwd",
			text: "root:x:0:0:root:/:/sbin/nologin\nmalachi:x:10001:10001::/data:/sbin/nologin\n",
			mode: 0o644,
		},
		{name: "etc/group", text: "root:x:0:\nmalachi:x:10001:\n", mode: 0o644},
		{name: "etc/ssl/certs/ca-certificates.crt", text: roots.String(), mode: 0o644},
		{name: "usr/share/doc/malachi/copyright", source: filepath.Join(r.root, "LICENSE"), mode: 0o644},
		{name: "usr/share/doc/malachi/THIRD-PARTY-LICENSES", source: r.licencesPath(), mode: 0o644},
	}, programs} {
		var content bytes.Buffer
		if err := writeTar(&content, items, r.made); err != nil {
			return nil, err
		}
		layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
			return io.NopCloser(bytes.NewReader(content.Bytes())), nil
		}, tarball.WithCompressedCaching)
		if err != nil {
			return nil, err
		}
		if image, err = mutate.AppendLayers(image, layer); err != nil {
			return nil, err
		}
	}
	cfg, err := image.ConfigFile()
	if err != nil {
		return nil, err
	}
	cfg = cfg.DeepCopy()
	cfg.OS = t.os
	cfg.Architecture = t.arch
	cfg.Created = v1.Time{Time: r.made}
	cfg.Config = v1.Config{
		User:         "10001:10001",
		Entrypoint:   []string{"/usr/bin/malachi"},
		Env:          []string{"PATH=/usr/bin"},
		WorkingDir:   "/data",
		Volumes:      map[string]struct{}{"/data": {}},
		ExposedPorts: map[string]struct{}{"4040/tcp": {}, "4041/tcp": {}},
		Labels: map[string]string{
			"org.opencontainers.image.title":    "malachi",
			"org.opencontainers.image.version":  r.version,
			"org.opencontainers.image.licenses": "Apache-2.0",
			"org.opencontainers.image.source":   "https://github.com/malachilog/malachi",
		},
	}
	return mutate.ConfigFile(image, cfg)
}
