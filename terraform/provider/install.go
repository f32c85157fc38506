package provider

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// PluginDir returns the current user's directory that Terraform and OpenTofu search for providers
// before any registry.
func PluginDir() (string, error) {
	if runtime.GOOS == "windows" {
		appData, err := os.UserConfigDir()
		return filepath.Join(appData, "terraform.d", "plugins"), err
	}
	home, err := os.UserHomeDir()
	return filepath.Join(home, ".terraform.d", "plugins"), err
}

// Install copies a provider's binary into a plugin directory, and returns the path of the copy. It
// replaces other builds of the version.
func Install(binary, pluginDir, version string) (string, error) {
	content, err := os.ReadFile(binary)
	if err != nil {
		return "", err
	}
	// Terraform ignores a pre-release unless a configuration names it exactly, so -dev becomes
	// build metadata. All builds share that version, so that a team's lock file can list them all.
	number, isDevelopment := strings.CutSuffix(version, "-dev")
	if isDevelopment {
		version = number + "+dev"
	}
	versions := filepath.Join(pluginDir, Address)
	if err := removeBuilds(versions, number); err != nil {
		return "", err
	}
	dir := filepath.Join(versions, version, runtime.GOOS+"_"+runtime.GOARCH)
	if err := os.MkdirAll(dir, 0o750); err != nil {
		return "", err
	}
	installed := filepath.Join(dir, "terraform-provider-malachi_v"+version)
	if runtime.GOOS == "windows" {
		installed += ".exe"
	}
	return installed, os.WriteFile(installed, content, 0o750) //nolint:gosec // it is a program
}

// InstallAdvice says what to run after Install. Its commands work in POSIX shells, in cmd.exe and
// in PowerShell, and with tofu in place of terraform.
func InstallAdvice(pluginDir string) string {
	return `Run "terraform init", with -upgrade if the configuration has used another version.
If its lock file has this version from another build, first add this build's checksum:

  terraform providers lock "-fs-mirror=` + pluginDir + `" ` + Address + "\n"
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
