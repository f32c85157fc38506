package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/CycloneDX/cyclonedx-go"
	"github.com/google/licensecheck"
	"golang.org/x/vuln/scan"
)

// allowed lists the permitted dependency licences. None has copyleft beyond the file level.
var allowed = []string{
	"Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", "MPL-2.0", "0BSD", "CC0-1.0", "Unlicense", "Zlib",
}

// recognized is the percentage of a licence file that must match known licences. The remainder
// allows for names and years.
const recognized = 75

// licenceFile matches the names of licence and notice files.
var licenceFile = regexp.MustCompile(`(?i)^(licen[cs]es?|copying|notice)([._-].*)?$`)

// module is a linked module with its licence texts.
type module struct {
	path, version string
	npm           bool     // a package of the console's bundle, not a Go module
	licences      []string // by their SPDX names
	texts         []string
	seen          []string // files
}

// licencesPath is where the texts of all licences are, for the archives, packages and images.
func (r *release) licencesPath() string { return filepath.Join(r.work, "THIRD-PARTY-LICENSES") }

// materials checks the dependencies' licences, and writes their texts and the SBOM.
func (r *release) materials(ctx context.Context) error {
	modules, err := r.modules(ctx)
	if err != nil {
		return err
	}
	bundled, err := r.consolePackages()
	if err != nil {
		return err
	}
	modules = append(modules, bundled...)
	var faults []error
	var texts strings.Builder
	for _, m := range modules {
		if err := m.check(); err != nil {
			faults = append(faults, err)
		}
		fmt.Fprintf(&texts, "==== %s %s: %s\n\n%s\n",
			m.path, m.version, strings.Join(m.licences, ", "), strings.Join(m.texts, "\n"))
	}
	if err := errors.Join(faults...); err != nil {
		return err
	}
	if err := os.WriteFile(r.licencesPath(), []byte(texts.String()), 0o644); err != nil {
		return err
	}
	return r.bill(modules)
}

// modules lists the linked modules, including the standard library.
func (r *release) modules(ctx context.Context) ([]*module, error) {
	found := map[string]*module{}
	for _, t := range r.targets {
		for _, p := range r.programs(t) {
			out, err := r.goCommand(ctx, t, p, "list", "-deps", "-f",
				"{{with .Module}}{{if not .Main}}{{.Path}}\t{{.Version}}\t{{.Dir}}\t{{$.Dir}}{{end}}{{end}}").Output()
			if err == nil {
				err = readModules(found, string(out))
			}
			if err != nil {
				return nil, fmt.Errorf("list the modules of %s: %w", p.dir, err)
			}
		}
	}
	goroot, err := r.output(ctx, "go", "env", "GOROOT", "GOVERSION")
	if err != nil {
		return nil, err
	}
	dir, version, _ := strings.Cut(strings.TrimSpace(goroot), "\n")
	std := &module{path: "std", version: strings.TrimPrefix(version, "go")}
	found[std.path] = std
	if err := std.read(dir); err != nil {
		return nil, err
	}
	var all []*module
	for _, m := range found {
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b *module) int { return cmp.Compare(a.path+" "+a.version, b.path+" "+b.version) })
	return all, nil
}

// readModules adds the modules of a list of packages. Two programs can link different versions of
// one.
func readModules(found map[string]*module, list string) error {
	for line := range strings.Lines(list) {
		words := strings.Split(strings.TrimSpace(line), "\t")
		if len(words) != 4 || words[0] == "github.com/malachilog/malachi" {
			continue
		}
		name := words[0] + "@" + words[1]
		if found[name] == nil {
			found[name] = &module{path: words[0], version: words[1]}
		}
		for dir := words[3]; len(dir) >= len(words[2]); dir = filepath.Dir(dir) {
			// A package may have a licence of its own.
			if err := found[name].read(dir); err != nil {
				return err
			}
		}
	}
	return nil
}

// consolePackages lists the npm packages in the console's bundle, as its build recorded them.
func (r *release) consolePackages() (all []*module, _ error) {
	text, err := os.ReadFile(filepath.Join(r.root, "gen/console/dist/console/licenses.json"))
	if err != nil {
		return nil, err
	}
	var packages []struct{ Name, Version, Identifier, Text string }
	if err := json.Unmarshal(text, &packages); err != nil {
		return nil, fmt.Errorf("licences of the console: %w", err)
	}
	for _, p := range packages {
		all = append(all, &module{
			path: p.Name, version: p.Version, npm: true,
			texts:    []string{cmp.Or(p.Text, "The package has no licence file. It declares "+p.Identifier+".\n")},
			licences: strings.Split(strings.Trim(p.Identifier, "()"), " AND "),
		})
	}
	return all, nil
}

// read loads the licence files in a directory, skipping those already seen.
func (m *module) read(dir string) error {
	if slices.Contains(m.seen, dir) {
		return nil
	}
	m.seen = append(m.seen, dir)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if !e.Type().IsRegular() || !licenceFile.MatchString(e.Name()) || strings.HasSuffix(e.Name(), ".go") {
			continue
		}
		text, err := os.ReadFile(filepath.Join(dir, e.Name()))
		if err != nil {
			return err
		}
		m.add(e.Name(), string(text))
	}
	return nil
}

func (m *module) add(name, text string) {
	if slices.Contains(m.texts, text) {
		return
	}
	m.texts = append(m.texts, text)
	if strings.HasPrefix(strings.ToLower(name), "notice") {
		return
	}
	found := licensecheck.Scan([]byte(text))
	if found.Percent < recognized {
		m.licences = append(m.licences, "unknown")
	}
	for _, match := range found.Match {
		if !match.IsURL && !slices.Contains(m.licences, match.ID) {
			m.licences = append(m.licences, match.ID)
		}
	}
}

// check returns an error if the module's licence is not allowed.
func (m *module) check() error {
	if len(m.licences) == 0 {
		return fmt.Errorf("%s %s has no licence file", m.path, m.version)
	}
	for _, l := range m.licences {
		if !slices.Contains(allowed, l) {
			return fmt.Errorf("%s %s has the licence %s; allowed are %s",
				m.path, m.version, l, strings.Join(allowed, ", "))
		}
	}
	return nil
}

// bill writes the bill of materials, in CycloneDX.
func (r *release) bill(modules []*module) error {
	bom := cyclonedx.NewBOM()
	bom.Metadata = &cyclonedx.Metadata{Timestamp: r.made.Format(time.RFC3339), Component: &cyclonedx.Component{
		BOMRef: "malachi", Type: cyclonedx.ComponentTypeApplication, Name: "malachi", Version: r.version,
		Licenses: &cyclonedx.Licenses{{License: &cyclonedx.License{ID: "Apache-2.0"}}},
	}}
	var all []cyclonedx.Component
	for _, m := range modules {
		var licences cyclonedx.Licenses
		for _, l := range m.licences {
			licences = append(licences, cyclonedx.LicenseChoice{License: &cyclonedx.License{ID: l}})
		}
		purl := "pkg:golang/" + m.path + "@" + m.version
		if m.npm {
			purl = "pkg:npm/" + strings.Replace(m.path, "@", "%40", 1) + "@" + m.version
		}
		all = append(all, cyclonedx.Component{
			BOMRef:     purl,
			Type:       cyclonedx.ComponentTypeLibrary,
			Name:       m.path,
			Version:    m.version,
			PackageURL: purl,
			Licenses:   &licences,
		})
	}
	bom.Components = &all
	f, err := os.Create(filepath.Join(r.out, "malachi_"+r.version+".cdx.json"))
	if err != nil {
		return err
	}
	return errors.Join(cyclonedx.NewBOMEncoder(f, cyclonedx.BOMFileFormatJSON).SetPretty(true).Encode(bom), f.Close())
}

// vulnerabilities fails if a binary has a function that is known to be vulnerable.
func (r *release) vulnerabilities(ctx context.Context) error {
	db, err := r.database(ctx)
	if err != nil {
		return err
	}
	for _, t := range r.targets {
		for _, p := range r.programs(t) {
			if err := scanBinary(ctx, db, p.binary); err != nil {
				return fmt.Errorf("%s for %s: %w", filepath.Base(p.binary), t, err)
			}
		}
	}
	return nil
}

// scanBinary returns an error that lists a binary's vulnerable functions.
func scanBinary(ctx context.Context, db, path string) error {
	var said strings.Builder
	cmd := scan.Command(ctx, "-db", "file://"+db, "-mode", "binary", path)
	cmd.Stdout, cmd.Stderr = &said, &said
	if err := errors.Join(cmd.Start(), cmd.Wait()); err != nil {
		return fmt.Errorf("%w:\n%s", err, said.String())
	}
	return nil
}

// database builds the vulnerability database (https://go.dev/doc/security/vuln/database) from its
// Go module, so that a release needs only the module proxy.
func (r *release) database(ctx context.Context) (string, error) {
	out, err := r.output(ctx, "go", "mod", "download", "-json", "golang.org/x/vulndb@"+r.vulndb)
	if err != nil {
		return "", err
	}
	var at struct{ Dir string }
	if err := json.Unmarshal([]byte(out), &at); err != nil {
		return "", err
	}
	reports := filepath.Join(at.Dir, "data", "osv")
	entries, err := os.ReadDir(reports)
	if err != nil {
		return "", err
	}
	type entry struct {
		ID       string    `json:"id"`
		Modified time.Time `json:"modified"`
	}
	type indexed struct {
		Path  string  `json:"path"`
		Vulns []entry `json:"vulns"`
	}
	byPath := map[string]*indexed{}
	for _, e := range entries {
		b, err := os.ReadFile(filepath.Join(reports, e.Name()))
		if err != nil {
			return "", err
		}
		var report struct {
			entry
			Affected []struct{ Package struct{ Name string } }
		}
		if err := json.Unmarshal(b, &report); err != nil {
			return "", fmt.Errorf("%s: %w", e.Name(), err)
		}
		for _, a := range report.Affected {
			if byPath[a.Package.Name] == nil {
				byPath[a.Package.Name] = &indexed{Path: a.Package.Name}
			}
			if m := byPath[a.Package.Name]; !slices.Contains(m.Vulns, report.entry) {
				m.Vulns = append(m.Vulns, report.entry)
			}
		}
	}
	if len(byPath) < 500 {
		return "", fmt.Errorf("the database knows only %d modules: it has another form than this program expects",
			len(byPath))
	}
	list := []*indexed{}
	for _, m := range byPath {
		list = append(list, m)
	}
	index, err := json.Marshal(list)
	if err != nil {
		return "", err
	}
	db := filepath.Join(r.work, "vulndb")
	return db, errors.Join(os.MkdirAll(filepath.Join(db, "index"), 0o755), os.Symlink(reports, filepath.Join(db, "ID")),
		os.WriteFile(filepath.Join(db, "index", "modules.json"), index, 0o644),
		os.WriteFile(filepath.Join(db, "index", "db.json"), []byte(`{"modified":"0001-01-01T00:00:00Z"}`), 0o644))
}
