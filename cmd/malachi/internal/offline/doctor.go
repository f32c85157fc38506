package offline

import (
	"encoding/json"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// NewDoctor is malachi doctor.
func NewDoctor(std terminal.Streams) *cobra.Command {
	cmd := flags.Group("doctor", "Try out whether a broker can run well here", newDoctorBucket(std), newDoctorLimits(std))
	var config, data string
	cmd.Long = "Try out whether a broker can run well on this machine: its data folder, the speed of the disk, the clock, open files, the ports, the brokers that\n" +
		"it is to join, and its bucket. It changes nothing and works while the broker runs: then it says whether that serves, too. Exit code 8: something is at fault."
	cmd.Example = "  malachi doctor --config /etc/malachi/server.yaml\n  malachi doctor --data /var/lib/malachi"
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "the broker's configuration, a YAML `FILE`")
	cmd.Flags().Var(flags.Path(&data, ""), "data", "its data `FOLDER`, where it has no file")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if config == "" && data == "" {
			return exit.Usage("name the broker's configuration with --config, or the folder for its data with --data; or try out a bucket: malachi doctor bucket URL")
		}
		cfg, err := doctorConfig(config, data)
		if err != nil {
			return err
		}
		found := examineMachine(cmd.Context(), cfg, config != "")
		if cmd.Context().Err() != nil {
			return exit.ErrInterrupted
		}
		if err := showFindings(std, out.Value, "", found); err != nil {
			return err
		}
		return failOnFaults("a broker cannot run well here", found)
	}
	return cmd
}

func newDoctorBucket(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "bucket URL", Short: "Try out whether a bucket does what Malachi needs",
		Long: "Try out whether a bucket does what Malachi needs: puts, conditional ones too, reads, lists, uploads in parts, deletions, checksums, the clock,\n" +
			"and the bucket's own rules. It needs no broker, and the credentials that a broker would have. What it writes, about 5 MiB under a name of\n" +
			"its own, it removes. Exit code 8: something is at fault.",
		Example: "  malachi doctor bucket 's3://my-logs/malachi?region=eu-central-1'\n  malachi doctor bucket dir:/mnt/backup",
		Args:    flags.OneArg("bucket's URL"),
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		target, err := bucketurl.Parse(args[0])
		if err != nil {
			return err
		}
		if target.Dir != nil { // opening would make it, which a broker may, and who only asks does not want
			if _, err := os.Stat(target.Dir.Path); err != nil {
				return fmt.Errorf("look at the folder: %w", err)
			}
		}
		found, err := examineBucket(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		if err := showFindings(std, out.Value, target.String(), found); err != nil {
			return err
		}
		if cmd.Context().Err() != nil {
			return exit.ErrInterrupted
		}
		return failOnFaults("the bucket does not do what Malachi needs", found)
	}
	return cmd
}

// recommendedOpenFiles is below what a broker with many clients or segments wants to open.
const recommendedOpenFiles = 65536

func newDoctorLimits(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "limits", Short: "Say what this machine lets a broker open",
		Long: "Say how many files and connections a broker may open that is started from here, and what it makes of that. It raises the limit by itself as far as\n" +
			"the system lets it (the hard limit). A service has limits of its own: LimitNOFILE in systemd, --ulimit nofile with docker.",
		Example: "  malachi doctor limits",
		Args:    flags.NoArgs,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		return showFindings(std, out.Value, "", []doctor.Finding{checkOpenFiles()})
	}
	return cmd
}

// checkOpenFiles is how much a broker may open.
func checkOpenFiles() doctor.Finding {
	n := vfs.Descriptors()
	f := doctor.Finding{Check: "open files", Level: doctor.OK, Text: fmt.Sprintf("%d: up to %d clients, and %d open files of segments that are written", n, n/2, min(n/4, 4096))}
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

// failOnFaults is an error if there is a fault.
func failOnFaults(what string, found []doctor.Finding) error {
	faults := 0
	for _, f := range found {
		if f.Level == doctor.Fault {
			faults++
		}
	}
	if faults == 0 {
		return nil
	}
	return fmt.Errorf("%s (faults: %d): %w", what, faults, exit.ErrCheck)
}
