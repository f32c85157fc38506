package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	release "github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// version lets a packager replace the reported version, with -ldflags "-X main.version=…".
var version string

func buildVersion() string { return cmp.Or(version, release.WithCommit()) }

func newVersion(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{Use: "version", Short: "Show the version, data format and feature level", Args: flags.NoArgs}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		v := struct {
			Version string `json:"version"`
			Go      string `json:"go"`
			OS      string `json:"os"`
			Arch    string `json:"arch"`
			// Format and Level are the newest that this build reads and writes.
			Format int           `json:"format"`
			Level  storage.Level `json:"level"`
		}{buildVersion(), runtime.Version(), runtime.GOOS, runtime.GOARCH, datadir.Format, storage.CurrentLevel}
		if out.Value == "table" {
			_, err := fmt.Fprintf(std.Out, "malachi %s (%s, %s/%s), data format %d, level %d\n",
				v.Version, v.Go, v.OS, v.Arch, v.Format, v.Level)
			return err
		}
		b, err := json.Marshal(v)
		if err != nil {
			return err
		}
		return terminal.ShowJSON(std.Out, out.Value, b)
	}
	return cmd
}
