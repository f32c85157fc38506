package offline

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// NewDoctor returns the doctor command.
func NewDoctor(std terminal.Streams, buckets bucketurl.Opener) *cobra.Command {
	examine := func(ctx context.Context, url string) ([]doctor.Finding, error) {
		return examineBucket(ctx, buckets, url)
	}
	cmd := flags.Group("doctor", "Check a machine or bucket for problems",
		newDoctorBucket(std, examine), newDoctorLimits(std))
	var config, data string
	cmd.Long = `Check this machine's data directory, disk speed, clock, file limit and ports,
the brokers in "join", and the bucket. It is safe to run next to a running
broker, and then also checks its readiness.

Exit code 8 means that a check failed, and 7 that a requirement of the bucket
could not be checked.`
	cmd.Example = "  malachi doctor --config /etc/malachi/server.yaml\n  malachi doctor --data /var/lib/malachi"
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "the broker's configuration `FILE`")
	cmd.Flags().Var(flags.Path(&data, ""), "data", "data directory `DIR`, instead of --config")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if config == "" && data == "" {
			return exit.Usage("pass --config or --data, or check a bucket with malachi doctor bucket URL")
		}
		cfg, err := doctorConfig(config, data)
		if err != nil {
			return err
		}
		found := examineMachine(cmd.Context(), buckets, cfg, config != "")
		if cmd.Context().Err() != nil {
			return exit.ErrInterrupted
		}
		if err := showFindings(std, out.Value, "", found); err != nil {
			return err
		}
		return failOnFaults("this machine is not fit to run a broker", found)
	}
	return cmd
}

func newDoctorBucket(
	std terminal.Streams, examine func(ctx context.Context, url string) ([]doctor.Finding, error),
) *cobra.Command {
	cmd := &cobra.Command{
		Use: "bucket URL", Short: "Check that a bucket supports Malachi",
		Long: `Test a bucket's puts, conditional puts, reads, listings, multipart uploads,
deletes, checksums, clock and lifecycle rules. Run it with the brokers'
credentials; no broker is needed. It writes and removes about 5 MiB.

Exit code 8 means that a check failed. 7 means that a requirement could not be
checked, as when the lifecycle rules cannot be read.`,
		Example: "  malachi doctor bucket 's3://my-logs/malachi?region=eu-central-1'\n" +
			"  malachi doctor bucket dir:/mnt/backup",
		Args: flags.OneArg("bucket's URL"),
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		target, err := bucketurl.Parse(args[0])
		if err != nil {
			return err
		}
		if target.Dir != nil { // opening the bucket would create the directory
			if _, err := os.Stat(target.Dir.Path); err != nil {
				return fmt.Errorf("check the directory: %w", err)
			}
		}
		found, err := examine(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		if err := showFindings(std, out.Value, target.String(), found); err != nil {
			return err
		}
		if cmd.Context().Err() != nil {
			return exit.ErrInterrupted
		}
		return failOnFaults("the bucket does not meet Malachi's requirements", found)
	}
	return cmd
}

// recommendedOpenFiles is enough for a broker with many clients or segments.
const recommendedOpenFiles = 65536

func newDoctorLimits(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "limits", Short: "Show the limit on open files and connections",
		Long: `Show how many files and connections a broker started from this shell could open.
Brokers raise the soft limit to the hard limit automatically. Services have
their own limits: LimitNOFILE in systemd, --ulimit nofile in Docker.`,
		Example: "  malachi doctor limits",
		Args:    flags.NoArgs,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		return showFindings(std, out.Value, "", []doctor.Finding{checkOpenFiles()})
	}
	return cmd
}

// checkOpenFiles reports the file descriptor limit and how a broker divides it.
func checkOpenFiles() doctor.Finding {
	n := vfs.Descriptors()
	f := doctor.Finding{
		Check: "open files",
		Level: doctor.OK,
		Text:  fmt.Sprintf("%d: up to %d clients and %d open segment files", n, n/2, openfiles.DefaultLimit(n)),
	}
	if n < recommendedOpenFiles {
		f.Level = doctor.Warning
		f.Text += fmt.Sprintf("; raise the hard limit to %d or more", recommendedOpenFiles)
	}
	return f
}

func showFindings(std terminal.Streams, format, url string, found []doctor.Finding) error {
	if format == "table" {
		return terminal.ShowTable(std.Out, func(row func(...any)) {
			for _, f := range found {
				row(f.Level, f.Check, f.Text)
			}
		})
	}
	b, err := json.Marshal(struct {
		Bucket string           `json:"bucket,omitempty"`
		Checks []doctor.Finding `json:"checks"`
	}{url, found})
	if err != nil {
		return fmt.Errorf("encode findings: %w", err)
	}
	return terminal.ShowJSON(std.Out, format, b)
}

// failOnFaults returns exit.ErrCheck if any finding is a fault.
func failOnFaults(what string, found []doctor.Finding) error {
	faults := 0
	var unchecked []string
	for _, f := range found {
		if f.Level == doctor.Fault {
			faults++
		} else if f.NotChecked {
			unchecked = append(unchecked, f.Check)
		}
	}
	switch {
	case faults > 0:
		return fmt.Errorf("%s (faults: %d): %w", what, faults, exit.ErrCheck)
	case len(unchecked) > 0:
		return fmt.Errorf("no check has failed, but some could not be made (%s): %w",
			strings.Join(unchecked, ", "), exit.ErrPartly)
	}
	return nil
}
