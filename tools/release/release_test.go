package main

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"debug/elf"
	"debug/pe"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
)

// vulndb is pinned so that new advisories do not break the tests. A release uses the latest
// version.
const vulndb = "v0.0.0-20261105234957-e22db6528018"

const maintainer = "Zoë O'Neill <zoe@example.net>"

func TestInvalidMaintainerIsRejected(t *testing.T) {
	for _, value := range []string{"Zoe", "zoe@example.net", "<zoe@example.net>", "Zoe\nDepends: a <zoe@example.net>"} {
		r := release{root: t.TempDir(), out: t.TempDir(), maintainer: value}
		if err := r.run(t.Context(), "linux/amd64"); err == nil ||
			!strings.HasPrefix(err.Error(), fmt.Sprintf("MAINTAINER %q: want", value)) {
			t.Errorf("%q: got %v, want an error that names MAINTAINER", value, err)
		}
	}
}

func TestPackageVersion(t *testing.T) {
	at := time.Date(2026, 12, 24, 18, 0, 0, 0, time.UTC)
	for _, c := range []struct{ number, commit, want string }{
		{"1.2.3", "abc1234", "1.2.3"},
		{"1.2.3", "abc1234-dirty", "1.2.3+abc1234.dirty"},
		{"1.2.3-dev", "abc1234", "1.2.3-dev.20261224180000+abc1234"},
		{"1.2.3-dev", "abc1234-dirty", "1.2.3-dev.20261224180000+abc1234.dirty"},
	} {
		if got := packageVersion(c.number, c.commit, at); got != c.want {
			t.Errorf("%s at %s: got %s, want %s", c.number, c.commit, got, c.want)
		}
	}
}

func TestMakeGivesSDKPackagesTheSameDevelopmentVersion(t *testing.T) {
	r := release{root: "../.."}
	if err := r.describe(t.Context()); err != nil {
		t.Fatal(err)
	}
	want := "sdk/package.sh '" + packageVersion("1.2.3-dev", r.commit, r.made) + "'"
	got := run(t, []string{"TZ=Asia/Tokyo"}, "make", "-C", r.root, "--dry-run", "sdk-packages", "VERSION=1.2.3-dev")
	if !strings.Contains(got, want) {
		t.Errorf("want %s in:\n%s", want, got)
	}
}

func TestLaterPackagesUpgradeEarlierOnes(t *testing.T) {
	if !hasTool(t, "dpkg", "dpkg") || !hasTool(t, "rpm", "rpm") {
		return
	}
	r := release{root: "../..", work: t.TempDir(), out: t.TempDir(), maintainer: maintainer, made: time.Now()}
	linux := target{"linux", "amd64"}
	paths := []string{r.binary(linux), r.iceberg(linux), r.licencesPath()}
	for _, name := range slices.Concat(pages, shells) {
		paths = append(paths, filepath.Join(r.work, name))
	}
	for _, path := range paths {
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	at := time.Date(2026, 12, 26, 18, 0, 0, 0, time.UTC)
	var debs, rpms []string
	for _, r.version = range []string{
		"0.0.0+20261225180000.abc1234", // the form of the packages up to 0.3.0
		packageVersion("0.4.0-dev", "fff1234", at),
		packageVersion("0.4.0-dev", "abc1234", at.Add(time.Second)),
		packageVersion("0.4.0", "abc1234", at),
		packageVersion("0.5.0-dev", "abc1234", at),
	} {
		if err := errors.Join(r.pack(linux, "deb"), r.pack(linux, "rpm")); err != nil {
			t.Fatal(err)
		}
		debs = append(debs, run(t, nil, "dpkg-deb", "--field", r.file(linux, ".deb"), "Version"))
		rpms = append(rpms, run(t, nil, "rpm", "-qp", "--queryformat", "%{VERSION}", r.file(linux, ".rpm")))
	}
	for i := 1; i < len(debs); i++ {
		if exec.CommandContext(t.Context(), "dpkg", "--compare-versions", debs[i-1], "lt", debs[i]).Run() != nil {
			t.Errorf("for dpkg, %s does not upgrade %s", debs[i], debs[i-1])
		}
		compare := fmt.Sprintf("%%{lua:print(rpm.vercmp(%q, %q))}", rpms[i-1], rpms[i])
		if run(t, nil, "rpm", "--eval", compare) != "-1" {
			t.Errorf("for rpm, %s does not upgrade %s", rpms[i], rpms[i-1])
		}
	}
}

// run runs a command with additional environment variables, and returns its trimmed output.
func run(t *testing.T, env []string, name string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	var stderr bytes.Buffer
	cmd.Env, cmd.Stderr = append(os.Environ(), env...), &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s %q: got %v, want no error: %s", name, args, err, &stderr)
	}
	return strings.TrimSpace(string(out))
}

// TestRelease builds a release for the host and for Windows, and checks each artifact.
func TestRelease(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("packages and images require Linux")
	}
	out := t.TempDir()
	r := release{root: "../..", out: out, vulndb: vulndb, maintainer: maintainer}
	if err := r.run(t.Context(), "linux/"+runtime.GOARCH+",windows/amd64"); err != nil {
		t.Fatal(err)
	}
	sums, err := os.ReadFile(filepath.Join(out, "SHA256SUMS"))
	if err != nil {
		t.Fatal(err)
	}
	files := map[string][]byte{}
	for line := range strings.Lines(string(sums)) {
		sum, name, _ := strings.Cut(strings.TrimSpace(line), "  ")
		b, err := os.ReadFile(filepath.Join(out, name))
		if err != nil || fmt.Sprintf("%x", sha256.Sum256(b)) != sum {
			t.Errorf("%s: %v, or another checksum", name, err)
		}
		_, end, _ := strings.Cut(name, r.version)
		if strings.Contains(name, "client-") { // each ecosystem has its own form of the version
			end = "client" + filepath.Ext(name)
		}
		files[strings.TrimPrefix(end, "_linux_"+runtime.GOARCH)] = b
	}
	for _, end := range []string{".tar.gz", ".deb", ".rpm", ".image.tar", ".cdx.json", ".tgz", "client.tgz", "client.whl"} {
		if len(files[end]) == 0 {
			t.Errorf("there is no %s", end)
		}
	}
	if !bytes.Contains(files[".cdx.json"], []byte("pkg:golang/connectrpc.com/connect/v2@")) ||
		!bytes.Contains(files[".cdx.json"], []byte("pkg:npm/react@")) {
		t.Error("the bill of materials lacks a library")
	}
	if hasTool(t, "rpm", "rpm") {
		out, err := exec.CommandContext(t.Context(), "rpm", "--query", "--queryformat",
			"%{BUILDHOST} %{PACKAGER}", "--package", r.file(r.targets[0], ".rpm")).Output()
		if err != nil || string(out) != buildHost+" "+maintainer {
			t.Errorf("%v: the .rpm has the build host and packager %q", err, out)
		}
	}
	checkArchive(t, files[".tar.gz"])
	checkWindowsArchive(t, files["_windows_amd64.zip"])
	checkImage(t, r.file(r.targets[0], ".image.tar"), r.number+"+"+r.commit[:12])
	checkChartImage(t, files[".tgz"], r.file(r.targets[0], ".image.tar"))
	checkDebian(t, r.file(r.targets[0], ".deb"))
	checkService(t, r.file(r.targets[0], ".deb"), r.file(r.targets[0], ".rpm"))
}

// Unchecked artifacts could be mistaken for a release.
func TestFailedReleaseLeavesNoArtifacts(t *testing.T) {
	root, out := t.TempDir(), filepath.Join(t.TempDir(), "dist")
	for name, text := range map[string]string{
		"go.mod": "module example.net/a\n\ngo 1.21\n", "cmd/malachi/main.go": "package main\n\nfunc main() {}\n",
		icebergDir + "/main.go":                               "package main\n\nfunc main() {}\n",
		"terraform/provider/cmd/" + providerName + "/main.go": "package main\n\nfunc main() {}\n",
		"gen/console/dist/console/licenses.json":              "[]", "internal/version/VERSION": "1.2.3\n",
	} {
		path := filepath.Join(root, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700),
			os.WriteFile(path, []byte(text), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	for _, args := range [][]string{
		{"init", "-q"}, {"add", "."}, {"-c", "user.name=a", "-c", "user.email=a@example.net", "commit", "-qm", "a"},
	} {
		if out, err := exec.CommandContext(t.Context(),
			"git", append([]string{"-C", root}, args...)...).CombinedOutput(); err != nil {
			t.Fatalf("got %v, want no error: %s", err, out)
		}
	}
	r := release{root: root, out: out, vulndb: "none"} // so it fails once there is a bill of materials
	if err := r.run(t.Context(), runtime.GOOS+"/"+runtime.GOARCH); err == nil ||
		!strings.Contains(err.Error(), "vulnerabilities") {
		t.Fatalf("got %v, want the text %q", err, "vulnerabilities")
	}
	if _, err := os.Stat(out); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("it leaves files: %v", err)
	}
}

// checkArchive checks that the binary is statically linked.
func checkArchive(t *testing.T, archive []byte) {
	t.Helper()
	z, err := gzip.NewReader(bytes.NewReader(archive))
	if err != nil {
		t.Fatal(err)
	}
	var installed string
	names := unpack(t, z, t.TempDir(), func(path string) {
		if filepath.Base(path) == providerName {
			installed = run(t, []string{"HOME=" + t.TempDir()}, path, "install")
		}
		if filepath.Base(path) != "malachi" {
			return
		}
		f, err := elf.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
			t.Error("the program is not static")
		}
	})
	if want := ".terraform.d/plugins/registry.terraform.io/malachilog/malachi/"; !strings.Contains(installed, want) {
		t.Errorf("the provider's install command printed %q, want a path with %s", installed, want)
	}
	if len(names) != 13 {
		t.Errorf("the archive has %v", names)
	}
}

// checkWindowsArchive checks that the archive has the licences and a provider for Windows.
func checkWindowsArchive(t *testing.T, archive []byte) {
	t.Helper()
	z, err := zip.NewReader(bytes.NewReader(archive), int64(len(archive)))
	if err != nil {
		t.Fatal(err)
	}
	names, err := fs.Glob(z, "*")
	if want := []string{"LICENSE", "THIRD-PARTY-LICENSES", providerName + ".exe"}; !slices.Equal(names, want) {
		t.Fatalf("the Windows archive has %v, want %v: %v", names, want, err)
	}
	provider, err := fs.ReadFile(z, providerName+".exe")
	if err != nil {
		t.Fatal(err)
	}
	if f, err := pe.NewFile(bytes.NewReader(provider)); err != nil || f.Machine != pe.IMAGE_FILE_MACHINE_AMD64 {
		t.Errorf("the provider is not a Windows program for amd64: %v", err)
	}
}

// checkImage checks that the image is unprivileged and has the programs and certificates.
func checkImage(t *testing.T, path, version string) {
	t.Helper()
	image, err := tarball.ImageFromPath(path, nil)
	if err != nil {
		t.Fatal(err)
	}
	cfg, err := image.ConfigFile()
	if err != nil {
		t.Fatal(err)
	}
	if cfg.Config.User != "10001:10001" || cfg.Architecture != runtime.GOARCH {
		t.Errorf("got %+v, want user 10001 and this architecture", cfg)
	}
	root := t.TempDir()
	files := mutate.Extract(image)
	defer files.Close()
	unpack(t, files, root, func(string) {})
	out, err := exec.CommandContext(t.Context(), filepath.Join(root, cfg.Config.Entrypoint[0]),
		"version").CombinedOutput()
	if err != nil || !strings.HasPrefix(string(out), "malachi "+version) {
		t.Errorf("got %v, want version %s: %s", err, version, out)
	}
	iceberg := filepath.Join(root, "usr/bin/malachi-iceberg")
	if got := run(t, nil, iceberg, "--version"); !strings.Contains(got, version) {
		t.Errorf("malachi-iceberg prints %q, want version %s", got, version)
	}
	if roots, err := os.ReadFile(filepath.Join(root, "etc/ssl/certs/ca-certificates.crt")); err != nil ||
		bytes.Count(roots, []byte("BEGIN CERTIFICATE")) < 50 {
		t.Errorf("certificates: %v, %d bytes", err, len(roots))
	}
}

// checkChartImage checks that the image has the chart's default tag.
func checkChartImage(t *testing.T, chart []byte, image string) {
	t.Helper()
	z, err := gzip.NewReader(bytes.NewReader(chart))
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	unpack(t, z, dir, func(string) {})
	text, err := os.ReadFile(filepath.Join(dir, "malachi", "Chart.yaml"))
	_, rest, _ := strings.Cut(string(text), `appVersion: "`)
	version, _, _ := strings.Cut(rest, `"`)
	tag, tagErr := name.NewTag("malachi:" + version)
	_, imageErr := tarball.ImageFromPath(image, &tag)
	if err := errors.Join(err, tagErr, imageErr); err != nil {
		t.Errorf("the chart's default image: %v", err)
	}
}

// checkDebian checks that the configuration is a conffile, so that dpkg preserves edits.
func checkDebian(t *testing.T, path string) {
	t.Helper()
	if !hasTool(t, "dpkg-deb", "dpkg") {
		return
	}
	out, err := exec.CommandContext(t.Context(), "dpkg-deb", "--info", path, "conffiles").Output()
	if err != nil || string(out) != "/etc/malachi/server.yaml\n/etc/needrestart/conf.d/malachi.conf\n" {
		t.Errorf("%v: configuration files %q", err, out)
	}
	out, err = exec.CommandContext(t.Context(), "dpkg-deb", "--field", path, "Maintainer").Output()
	if err != nil || string(out) != maintainer+"\n" {
		t.Errorf("%v: maintainer %q", err, out)
	}
	list, err := exec.CommandContext(t.Context(), "dpkg-deb", "--contents", path).Output()
	for _, name := range []string{
		"/usr/bin/malachi", "/usr/lib/systemd/system/malachi.service", "/man1/malachi.1", "/man5/malachi-server.yaml.5",
		"/completions/malachi", "/THIRD-PARTY-LICENSES", "/usr/lib/systemd/system/malachi-mirror@.service",
	} {
		if err != nil || !strings.Contains(string(list), name+"\n") {
			t.Errorf("%v: the package lacks %s", err, name)
		}
	}
}

// unpack extracts a tar archive and returns the file names.
func unpack(t *testing.T, from io.Reader, folder string, each func(path string)) (names []string) {
	t.Helper()
	for in := tar.NewReader(from); ; {
		h, err := in.Next()
		if errors.Is(err, io.EOF) {
			return names
		} else if err != nil {
			t.Fatal(err)
		}
		if h.Typeflag != tar.TypeReg {
			continue
		}
		b, err := io.ReadAll(in)
		path := filepath.Join(folder, filepath.Clean("/"+h.Name))
		if err := errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700),
			os.WriteFile(path, b, h.FileInfo().Mode().Perm())); err != nil {
			t.Fatal(err)
		}
		names = append(names, h.Name)
		each(path)
	}
}

func TestCopyleftLicenceIsRejected(t *testing.T) {
	m := module{path: "example.net/a", version: "v1.0.0"}
	if err := m.check(); err == nil {
		t.Error("a module without a licence was accepted")
	}
	m.add("LICENSE", "This program is free software: you can redistribute it and/or modify it under the terms of the "+
		"GNU Affero General Public License as published by "+
		"the Free Software Foundation, either version 3 of the License, or (at your option) any later version.")
	if err := m.check(); err == nil || !strings.Contains(err.Error(), "AGPL") {
		t.Errorf("got %v, want the text %q", err, "AGPL")
	}
}

func TestVulnerableCallIsDetected(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{
		"go.mod": "module example.net/a\n\ngo 1.21\n\nrequire golang.org/x/text v0.3.5\n",
		"main.go": "package main\n\nimport \"golang.org/x/text/language\"\n\n" +
			"func main() { println(language.MustParse(\"de\").String()) }\n",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.CommandContext(t.Context(), "go", "build", "-mod=mod", "-o", "a", ".")
	cmd.Dir, cmd.Env = dir, append(os.Environ(), "GOFLAGS=", "GOWORK=off")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error: %s", err, out)
	}
	r := release{root: "../..", work: t.TempDir(), vulndb: vulndb}
	db, err := r.database(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if err := scanBinary(t.Context(), db, filepath.Join(dir, "a")); err == nil ||
		!strings.Contains(err.Error(), "GO-2021-0113") {
		t.Errorf("got %v, want the text %q", err, "GO-2021-0113")
	}
}

// `go install` reports the version from a module proxy or a clone, and the commit if it is known.
func TestGoInstall(t *testing.T) {
	const module = "github.com/malachilog/malachi"
	dir := t.TempDir()
	repository, clone := filepath.Join(dir, "malachi.git"), filepath.Join(dir, "clone")
	run(t, nil, "git", "init", "-q", "--bare", "--initial-branch=main", repository)
	run(t, nil, "git", "-C", repository, "config", "receive.shallowUpdate", "true")
	run(t, nil, "git", "push", "-q", repository, "HEAD:refs/heads/main")
	run(t, nil, "git", "clone", "-q", repository, clone)
	number := run(t, nil, "git", "show", "HEAD:internal/version/VERSION")
	withCommit := number + "+" + run(t, nil, "git", "rev-parse", "HEAD")[:12]
	env := []string{
		"GOBIN=" + dir, "CGO_ENABLED=0", "GOPRIVATE=" + module, "GOWORK=off",
		"GOFLAGS=-trimpath -gcflags=all=-dwarf=false", // as in the Makefile, so that no dependency is compiled again
		"GIT_CONFIG_COUNT=1", "GIT_CONFIG_KEY_0=url.file://" + repository + ".insteadOf",
		"GIT_CONFIG_VALUE_0=https://" + module, "GIT_ALLOW_PROTOCOL=file",
	}
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"install", module + "/cmd/malachi@main"}, withCommit},
		{[]string{"-C", clone, "install", "./cmd/malachi"}, withCommit},
		{[]string{"-C", clone, "install", "-buildvcs=false", "./cmd/malachi"}, number},
	} {
		run(t, env, "go", c.args...)
		got := run(t, nil, filepath.Join(dir, "malachi"), "version")
		if !strings.HasPrefix(got, "malachi "+c.want+" (") {
			t.Errorf("after go %q: got %q, want version %s", c.args, got, c.want)
		}
	}
}
