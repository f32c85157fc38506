package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"

	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb" // registers itself
	"github.com/goreleaser/nfpm/v2/files"
	_ "github.com/goreleaser/nfpm/v2/rpm" // registers itself
)

// buildHost replaces the host name in .rpm files to keep them reproducible.
const buildHost = "localhost"

// defaultMaintainer has an address in a reserved domain, so it reaches nobody.
const defaultMaintainer = "Malachi maintainers <maintainers@malachi.invalid>"

// maintainerForm is a name and an email address on one line.
var maintainerForm = regexp.MustCompile(`^[^<>\s][^<>\pC]* <[^<>@\s]+@[^<>@\s]+>$`)

// packages builds the .deb and .rpm packages.
func (r *release) packages(context.Context) error {
	for _, t := range r.targets {
		if t.os != "linux" {
			continue
		}
		for _, format := range []string{"deb", "rpm"} {
			if err := r.pack(t, format); err != nil {
				return err
			}
		}
	}
	return nil
}

func (r *release) pack(t target, format string) error {
	made := func(name string) string { return filepath.Join(r.work, name) }
	scripts := filepath.Join(r.root, "deploy", "packages")
	contents := files.Contents{
		{Source: r.binary(t), Destination: "/usr/bin/malachi", FileInfo: &files.ContentFileInfo{Mode: 0o755}},
		{Source: r.iceberg(t), Destination: "/usr/bin/malachi-iceberg", FileInfo: &files.ContentFileInfo{Mode: 0o755}},
		{Source: r.unit(brokerUnit), Destination: "/usr/lib/systemd/system/" + brokerUnit},
		{Source: r.unit(copierUnit), Destination: "/usr/lib/systemd/system/" + copierUnit},
		{
			Source:      filepath.Join(r.root, "deploy", "server.example.yaml"),
			Destination: "/etc/malachi/server.yaml",
			Type:        files.TypeConfigNoReplace,
		},
		{
			Source:      filepath.Join(scripts, "needrestart.conf"),
			Destination: "/etc/needrestart/conf.d/malachi.conf",
			Type:        files.TypeConfigNoReplace,
		},
		{Source: made(shells[0]), Destination: "/usr/share/bash-completion/completions/malachi"},
		{
			Source: made(shells[1]),
			Destination: map[string]string{
				"deb": "/usr/share/zsh/vendor-completions/_malachi", "rpm": "/usr/share/zsh/site-functions/_malachi",
			}[format],
		},
		{Source: made(shells[2]), Destination: "/usr/share/fish/vendor_completions.d/malachi.fish"},
		{Source: made(pages[0]), Destination: "/usr/share/man/man1/" + pages[0]},
		{Source: made(pages[1]), Destination: "/usr/share/man/man5/" + pages[1]},
		{Source: filepath.Join(r.root, "LICENSE"), Destination: "/usr/share/doc/malachi/copyright"},
		{Source: r.licencesPath(), Destination: "/usr/share/doc/malachi/THIRD-PARTY-LICENSES"},
	}
	for _, c := range contents {
		if c.FileInfo == nil {
			c.FileInfo = &files.ContentFileInfo{Mode: 0o644}
		}
		c.FileInfo.MTime = r.made
	}
	info := nfpm.WithDefaults(&nfpm.Info{
		Name:            "malachi",
		Arch:            t.arch,
		Platform:        t.os,
		Version:         r.version,
		Release:         "1",
		Section:         "net",
		Priority:        "optional",
		License:         "Apache-2.0",
		MTime:           r.made,
		Maintainer:      r.maintainer,
		Homepage:        "https://github.com/malachilog/malachi",
		DisableGlobbing: true,
		Description:     "log service: topics of ordered records, durable when acknowledged",
		Overridables: nfpm.Overridables{
			Depends: map[string][]string{"deb": {"passwd"}, "rpm": {"shadow-utils"}}[format], Contents: contents,
			RPM: nfpm.RPM{BuildHost: buildHost, Packager: r.maintainer},
			Scripts: nfpm.Scripts{
				PostInstall: filepath.Join(scripts, "postinstall.sh"),
				PreRemove:   filepath.Join(scripts, "preremove.sh"),
				PostRemove:  filepath.Join(scripts, "postremove.sh"),
			},
		},
	})
	packager, err := nfpm.Get(format)
	if err != nil {
		return err
	}
	f, err := os.Create(r.file(t, "."+format))
	if err != nil {
		return err
	}
	return errors.Join(packager.Package(info, f), f.Close())
}
