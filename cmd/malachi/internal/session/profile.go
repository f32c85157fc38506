package session

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"
	"sigs.k8s.io/yaml"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// clusterProfile holds the connection settings of a cluster.
type clusterProfile struct {
	Server string `json:"server"`
	CA     string `json:"tls_ca,omitempty"`
}

// profiles is the content of the user's profiles file.
type profiles struct {
	Current  string                    `json:"current,omitempty"`
	Profiles map[string]clusterProfile `json:"profiles"`
}

func profilesPath() (string, error) {
	configDir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("profiles: %w", err)
	}
	return filepath.Join(configDir, "malachi", "profiles.yaml"), nil
}

// readProfiles loads the profiles. A missing file or configuration directory is not an error.
func readProfiles() (profiles, error) {
	p := profiles{Profiles: map[string]clusterProfile{}}
	path, err := profilesPath()
	if err != nil {
		return p, nil
	}
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err == nil {
		err = yaml.UnmarshalStrict(b, &p)
	}
	if err != nil {
		return p, exit.Usage("%s: %w", path, err)
	}
	return p, nil
}

// find returns the named profile.
func (p profiles) find(name string) (clusterProfile, error) {
	if found, ok := p.Profiles[name]; ok {
		return found, nil
	}
	names := slices.Sorted(maps.Keys(p.Profiles))
	return clusterProfile{}, fmt.Errorf("there is no profile %q%s: %w",
		name, flags.DidYouMean(name, names, "create it with malachi profile set"), exit.ErrNothingHere)
}

// NewProfile returns the profile command.
func NewProfile(std terminal.Streams) *cobra.Command {
	set := &cobra.Command{
		Use: "set NAME", Short: "Save --server and --tls-ca as a profile", Args: flags.OneArg("profile"),
		Example: "  malachi profile set production --server broker1,broker2 --tls-ca ca.pem",
		RunE: func(cmd *cobra.Command, args []string) error {
			at := target{
				cmd.Flags().Lookup("server").Value.String(), cmd.Flags().Lookup("tls-ca").Value.String(), "--server",
			}
			if !cmd.Flags().Changed("server") {
				return exit.Usage("name the brokers with --server")
			}
			if _, err := at.urls(); err != nil {
				return err
			}
			if _, err := at.tlsConfig(); err != nil {
				return err
			}
			p := clusterProfile{Server: at.servers}
			if at.ca != "" {
				p.CA = files.Absolute(at.ca)
			}
			return editProfiles(func(all *profiles) error {
				all.Profiles[args[0]] = p
				return nil
			})
		},
	}
	use := &cobra.Command{
		Use: "use NAME", Short: "Select the default profile", Args: flags.OneArg("profile"),
		RunE: func(_ *cobra.Command, args []string) error {
			return editProfiles(func(all *profiles) error {
				_, err := all.find(args[0])
				all.Current = args[0]
				return err
			})
		},
	}
	remove := &cobra.Command{
		Use: "delete NAME", Short: "Delete a profile", Args: flags.OneArg("profile"),
		RunE: func(_ *cobra.Command, args []string) error {
			return editProfiles(func(all *profiles) error {
				_, err := all.find(args[0])
				delete(all.Profiles, args[0])
				if all.Current == args[0] {
					all.Current = ""
				}
				return err
			})
		},
	}
	list := &cobra.Command{
		Use:   "list",
		Short: "List profiles; * marks the one in use",
		Args:  flags.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			all, err := readProfiles()
			if err != nil {
				return err
			}
			return terminal.ShowTable(std.Out, func(row func(...any)) {
				row("NAME", "IN USE", "SERVER", "TLS CA")
				for _, name := range slices.Sorted(maps.Keys(all.Profiles)) {
					mark := ""
					if name == all.Current {
						mark = "*"
					}
					row(name, mark, all.Profiles[name].Server, all.Profiles[name].CA)
				}
			})
		},
	}
	return flags.Group("profile", "Manage connection profiles", set, use, list, remove)
}

// editProfiles applies edit to the profiles, and saves them if it succeeds.
func editProfiles(edit func(*profiles) error) error {
	all, err := readProfiles()
	if err == nil {
		err = edit(&all)
	}
	if err != nil {
		return err
	}
	path, err := profilesPath()
	if err != nil {
		return err
	}
	text, err := yaml.Marshal(all)
	if err == nil {
		err = os.MkdirAll(filepath.Dir(path), 0o700)
	}
	if err == nil {
		err = files.Replace(path, string(text))
	}
	if err != nil {
		return fmt.Errorf("write profiles: %w", err)
	}
	return nil
}
