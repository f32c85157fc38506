package provider

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// Install copies a provider's binary into the directory below home that `terraform init` searches
// before any registry, and returns the path of the copy. It replaces other builds of the version.
func Install(binary, home, version string) (string, error) {
	content, err := os.ReadFile(binary)
	if err != nil {
		return "", err
	}
	// Terraform ignores a pre-release unless a configuration names it exactly, so -dev becomes
	// build metadata. The hash gives each build its own entry in a lock file.
	number, isDevelopment := strings.CutSuffix(version, "-dev")
	if isDevelopment {
		sum := sha256.Sum256(content)
		version = fmt.Sprintf("%s+dev.%x", number, sum[:4])
	}
	versions := filepath.Join(home, ".terraform.d", "plugins", Address)
	if err := removeBuilds(versions, number); err != nil {
		return "", err
	}
	dir := filepath.Join(versions, version, runtime.GOOS+"_"+runtime.GOARCH)
	if err := os.MkdirAll(dir, 0o750); err != nil {
		return "", err
	}
	installed := filepath.Join(dir, "terraform-provider-malachi_v"+version)
	return installed, os.WriteFile(installed, content, 0o750) //nolint:gosec // it is a program
}

// removeBuilds removes all builds of a version number, between which Terraform cannot choose.
func removeBuilds(versions, number string) error {
	entries, err := os.ReadDir(versions)
	if err != nil && !os.IsNotExist(err) {
		return err
	}
	for _, e := range entries {
		if other, _, _ := strings.Cut(e.Name(), "+"); other == number {
			if err := os.RemoveAll(filepath.Join(versions, e.Name())); err != nil {
				return err
			}
		}
	}
	return nil
}
