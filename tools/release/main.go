// Command release builds the release artifacts: archives, .deb and .rpm packages, container images,
// the Helm chart, the Terraform provider, the TypeScript and Python SDKs, an SBOM and checksums.
//
// It publishes nothing. Builds are reproducible, since all timestamps come from the commit. A
// disallowed licence or a known vulnerability in called code fails the release.
package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

// release is one run.
type release struct {
	root string // of the repository
	out  string // output directory; emptied first, and removed on failure
	work string // temporary directory
	// number is the content of the version file. version extends it so that packages sort by
	// commit.
	number, version string
	commit          string    // abbreviated, with "-dirty" if there are uncommitted changes
	made            time.Time // of the commit
	targets         []target
	vulndb          string // version of the module golang.org/x/vulndb
	maintainer      string // of the packages; empty selects defaultMaintainer
	imageAndChart   bool   // build only what the container tests need
}

// target is a GOOS and GOARCH pair.
type target struct{ os, arch string }

// host is this machine.
var host = target{runtime.GOOS, runtime.GOARCH}

// hasBroker reports whether the broker and the CLI run on a target. The provider runs on all.
func (t target) hasBroker() bool { return t.os != "windows" }

const defaultTargets = "linux/amd64,linux/arm64,darwin/amd64,darwin/arm64,windows/amd64"

func (t target) String() string { return t.os + "/" + t.arch }

func main() {
	r := release{}
	var targets string
	flag.StringVar(&r.root, "root", "..", "root `DIR` of the repository")
	flag.StringVar(&r.out, "out", "../dist", "output `DIR`; its contents are deleted first")
	flag.StringVar(&targets, "targets", defaultTargets, "what to build for")
	flag.StringVar(&r.vulndb, "vulndb", "latest", "`VERSION` of the vulnerability database")
	flag.StringVar(&r.maintainer, "maintainer", os.Getenv("MAINTAINER"),
		"the packages' maintainer, as `'NAME <EMAIL>'` (default: $MAINTAINER, or "+defaultMaintainer+")")
	flag.BoolVar(&r.imageAndChart, "image-and-chart", false,
		"build only the image for this machine, its SBOM and the chart, without the vulnerability scan")
	flag.Parse()
	if r.imageAndChart {
		targets = "linux/" + host.arch
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := r.run(ctx, targets); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func (r *release) run(ctx context.Context, targets string) (err error) {
	for word := range strings.SplitSeq(targets, ",") {
		system, arch, ok := strings.Cut(word, "/")
		if !ok || !slices.Contains([]string{"linux", "darwin", "windows"}, system) ||
			!slices.Contains([]string{"amd64", "arm64"}, arch) {
			return fmt.Errorf("target %q: want linux, darwin or windows, a slash, and amd64 or arm64", word)
		}
		r.targets = append(r.targets, target{system, arch})
	}
	if r.maintainer = cmp.Or(r.maintainer, defaultMaintainer); !maintainerForm.MatchString(r.maintainer) {
		return fmt.Errorf(
			"MAINTAINER %q: want a name and an email address, such as %q",
			r.maintainer,
			defaultMaintainer,
		)
	}
	if r.work, err = os.MkdirTemp("", "release-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(r.work)) }()
	if err := r.describe(ctx); err != nil {
		return err
	}
	if err := errors.Join(os.RemoveAll(r.out), os.MkdirAll(r.out, 0o755)); err != nil {
		return err
	}
	defer func() {
		if err != nil { // a partial release could be mistaken for a complete one
			err = errors.Join(err, os.RemoveAll(r.out))
		}
	}()
	for _, step := range r.steps() {
		began := time.Now()
		if err := step.do(ctx); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		fmt.Printf("%-32s %5.1f s\n", step.name, time.Since(began).Seconds())
	}
	return nil
}

// step is a part of a release.
type step struct {
	name string
	do   func(context.Context) error
}

func (r *release) steps() []step {
	build := []step{{"binaries", r.binaries}, {"licences and bill of materials", r.materials}}
	containers := []step{{"images", r.images}, {"chart", r.chart}}
	if r.imageAndChart {
		return slices.Concat(build, containers)
	}
	return slices.Concat(build, []step{
		{"vulnerabilities", r.vulnerabilities},
		{"manual and completions", r.manual},
		{"archives", r.archives},
		{"packages", r.packages},
	}, containers, []step{
		{"SDK packages", r.sdks},
		{"checksums", r.checksums},
	})
}

// describe reads the version file, and takes the commit and its time from git.
func (r *release) describe(ctx context.Context) error {
	number, err := os.ReadFile(filepath.Join(r.root, "internal", "version", "VERSION"))
	if err != nil {
		return err
	}
	out, err := r.output(ctx, "git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*")
	if err != nil {
		return err
	}
	r.number, r.commit = strings.TrimSpace(string(number)), strings.TrimSpace(out)
	if out, err = r.output(ctx, "git", "log", "-1", "--format=%ct"); err != nil {
		return err
	}
	seconds, err := strconv.ParseInt(strings.TrimSpace(out), 10, 64)
	if err != nil {
		return err
	}
	r.made = time.Unix(seconds, 0).UTC()
	r.version = packageVersion(r.number, r.commit, r.made)
	return nil
}

// packageVersion returns a semantic version for the packages. A development version gets the commit
// time, so that it sorts after earlier commits and before its release. nfpm converts it to the
// form 0.4.0~dev.TIME of Debian and RPM, and hatchling to Python's 0.4.0.devTIME.
func packageVersion(number, commit string, made time.Time) string {
	metadata := "+" + strings.ReplaceAll(commit, "-", ".")
	switch {
	case strings.HasSuffix(number, "-dev"):
		return number + "." + made.Format("20060102150405") + metadata
	case strings.HasSuffix(commit, "-dirty"):
		return number + metadata
	}
	return number
}

// binary returns the path of a target's binary.
func (r *release) binary(t target) string { return filepath.Join(r.work, t.os+"_"+t.arch, "malachi") }

const providerName = "terraform-provider-malachi"

// provider returns the path of a target's Terraform provider.
func (r *release) provider(t target) string {
	path := filepath.Join(filepath.Dir(r.binary(t)), providerName)
	if t.os == "windows" {
		return path + ".exe"
	}
	return path
}

const icebergDir = "cmd/malachi/iceberg"

// iceberg returns the path of a target's malachi-iceberg.
func (r *release) iceberg(t target) string { return r.binary(t) + "-iceberg" }

// program is a main package, and the path of its binary.
type program struct{ dir, binary string }

// programs returns what to build for a target. Their directories are in different modules.
func (r *release) programs(t target) (all []program) {
	if t.hasBroker() {
		all = append(all, program{"cmd/malachi", r.binary(t)}, program{icebergDir, r.iceberg(t)})
	}
	if !r.imageAndChart {
		all = append(all, program{"terraform/provider/cmd/" + providerName, r.provider(t)})
	}
	return all
}

// goCommand returns a command of the go tool for a program of a target.
func (r *release) goCommand(ctx context.Context, t target, p program, verb string, args ...string) *exec.Cmd {
	cmd := r.command(ctx, "go", append([]string{verb, "-C", p.dir}, args...)...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS="+t.os, "GOARCH="+t.arch, "GOWORK=off")
	return cmd
}

// file is the path of a file of the release.
func (r *release) file(t target, end string) string {
	return filepath.Join(r.out, fmt.Sprintf("malachi_%s_%s_%s%s", r.version, t.os, t.arch, end))
}

// binaries builds static binaries without cgo. They keep their symbols for the vulnerability scan.
func (r *release) binaries(ctx context.Context) error {
	targets := r.targets
	if !slices.Contains(targets, host) { // needed to generate shell completions
		targets = append(slices.Clone(targets), host)
	}
	for _, t := range targets {
		for _, p := range r.programs(t) {
			cmd := r.goCommand(ctx, t, p, "build", "-buildvcs=false", "-trimpath", "-ldflags",
				"-w -X github.com/malachilog/malachi/internal/version.commit="+r.commit, "-o", p.binary)
			if out, err := cmd.CombinedOutput(); err != nil {
				return fmt.Errorf("%s for %s: %w: %s", p.dir, t, err, out)
			}
		}
	}
	return nil
}

// sdks builds the npm package and the wheel, as the conformance suite does.
func (r *release) sdks(ctx context.Context) error {
	out, err := filepath.Abs(r.out)
	if err == nil {
		_, err = r.output(ctx, "make", "sdk-packages", "SDK_OUT="+out, "SDK_VERSION="+r.version)
	}
	return err
}

func (r *release) command(ctx context.Context, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = r.root
	return cmd
}

// output runs a command in the repository and returns its output.
func (r *release) output(ctx context.Context, name string, args ...string) (string, error) {
	cmd := r.command(ctx, name, args...)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, args[0], err, strings.TrimSpace(said.String()))
	}
	return string(out), nil
}

// checksums are in the form that sha256sum -c reads.
func (r *release) checksums(context.Context) error {
	entries, err := os.ReadDir(r.out)
	if err != nil {
		return err
	}
	var list strings.Builder
	for _, e := range entries {
		f, err := os.Open(filepath.Join(r.out, e.Name()))
		if err != nil {
			return err
		}
		sum := sha256.New()
		_, err = io.Copy(sum, f)
		if err := errors.Join(err, f.Close()); err != nil {
			return err
		}
		fmt.Fprintf(&list, "%x  %s\n", sum.Sum(nil), e.Name())
	}
	return os.WriteFile(filepath.Join(r.out, "SHA256SUMS"), []byte(list.String()), 0o644)
}
