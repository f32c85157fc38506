package main

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// item is an archive entry whose content comes from source or text. Directory names end in "/".
type item struct {
	name, source, text string
	mode               int64
	owner              int
}

// writeTar writes items in order. Directories must be listed explicitly.
func writeTar(w io.Writer, items []item, at time.Time) error {
	out := tar.NewWriter(w)
	for _, i := range items {
		content := []byte(i.text)
		if i.source != "" {
			var err error
			if content, err = os.ReadFile(i.source); err != nil {
				return err
			}
		}
		h := &tar.Header{
			Name:     i.name,
			Mode:     i.mode,
			Uid:      i.owner,
			Gid:      i.owner,
			Size:     int64(len(content)),
			ModTime:  at,
			Typeflag: tar.TypeReg,
			Format:   tar.FormatPAX,
		}
		if strings.HasSuffix(i.name, "/") {
			h.Typeflag = tar.TypeDir
		}
		if err := out.WriteHeader(h); err != nil {
			return err
		}
		if _, err := out.Write(content); err != nil {
			return err
		}
	}
	return out.Close()
}

// writeTarball writes items to a .tar.gz file under one top-level directory.
func writeTarball(path, dir string, items []item, at time.Time) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	for n := range items {
		items[n].name = dir + "/" + items[n].name
	}
	z := gzip.NewWriter(f)
	return errors.Join(writeTar(z, items, at), z.Close(), f.Close())
}

// writeProviderZip writes the archive of a target that has only the provider.
func (r *release) writeProviderZip(t target) error {
	var archive bytes.Buffer
	z := zip.NewWriter(&archive)
	for _, source := range []string{r.provider(t), filepath.Join(r.root, "LICENSE"), r.licencesPath()} {
		content, err := os.ReadFile(source)
		if err != nil {
			return err
		}
		header := &zip.FileHeader{Name: filepath.Base(source), Method: zip.Deflate, Modified: r.made}
		entry, err := z.CreateHeader(header)
		if err != nil {
			return err
		}
		if _, err := entry.Write(content); err != nil {
			return err
		}
	}
	if err := z.Close(); err != nil {
		return err
	}
	name := fmt.Sprintf("%s_%s_%s_%s.zip", providerName, r.version, t.os, t.arch)
	return os.WriteFile(filepath.Join(r.out, name), archive.Bytes(), 0o644)
}

// archives builds the archives with the binaries and their supporting files.
func (r *release) archives(context.Context) error {
	for _, t := range r.targets {
		if !t.hasBroker() {
			if err := r.writeProviderZip(t); err != nil {
				return err
			}
			continue
		}
		items := []item{
			{name: "malachi", source: r.binary(t), mode: 0o755},
			{name: "malachi-iceberg", source: r.iceberg(t), mode: 0o755},
			{name: providerName, source: r.provider(t), mode: 0o755},
			{name: "LICENSE", source: filepath.Join(r.root, "LICENSE"), mode: 0o644},
			{name: "THIRD-PARTY-LICENSES", source: r.licencesPath(), mode: 0o644},
			{name: "server.example.yaml", source: filepath.Join(r.root, "deploy", "server.example.yaml"), mode: 0o644},
		}
		if t.os == "linux" {
			for _, name := range []string{brokerUnit, copierUnit} {
				items = append(items, item{name: name, source: r.unit(name), mode: 0o644})
			}
		}
		for _, name := range slices.Concat(pages, shells) {
			items = append(items, item{name: name, source: filepath.Join(r.work, name), mode: 0o644})
		}
		if err := writeTarball(r.file(t, ".tar.gz"), fmt.Sprintf("malachi_%s_%s_%s", r.version, t.os, t.arch), items,
			r.made); err != nil {
			return err
		}
	}
	return nil
}

// The systemd units.
const (
	brokerUnit = "malachi.service"
	copierUnit = "malachi-mirror@.service"
)

func (r *release) unit(name string) string { return filepath.Join(r.root, "deploy", "systemd", name) }

// chart packs the Helm chart as `helm package` does, with the versions of this release.
func (r *release) chart(context.Context) error {
	root := filepath.Join(r.root, "deploy", "helm", "malachi")
	var items []item
	err := filepath.WalkDir(root, func(path string, d os.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		name, err := filepath.Rel(root, path)
		items = append(items, item{name: filepath.ToSlash(name), source: path, mode: 0o644})
		return err
	})
	if err != nil {
		return err
	}
	// Helm reads Chart.yaml first.
	slices.SortFunc(items, func(a, b item) int {
		return cmp.Or(strings.Compare(fmt.Sprint(a.name != "Chart.yaml"), fmt.Sprint(b.name != "Chart.yaml")),
			strings.Compare(a.name, b.name))
	})
	about, err := os.ReadFile(items[0].source)
	if err != nil {
		return err
	}
	text := regexp.MustCompile(`(?m)^version: .*$`).ReplaceAllString(string(about), "version: "+r.version)
	text = regexp.MustCompile(`(?m)^appVersion: .*$`).ReplaceAllString(text, `appVersion: "`+r.imageTag()+`"`)
	items[0].source, items[0].text = "", text
	return writeTarball(filepath.Join(r.out, "malachi-chart_"+r.version+".tgz"), "malachi", items, r.made)
}
