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

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// clusterProfile holds the connection settings of a cluster.
type clusterProfile struct {
	Server    string `json:"server"`
	CA        string `json:"tls_ca,omitempty"`
	KeyFile   string `json:"key_file,omitempty"`
	Plaintext bool   `json:"allow_plaintext,omitempty"`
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

// findTarget returns the connection settings of the named profile.
func (p profiles) findTarget(name string) (target, error) {
	found, err := p.find(name)
	return target{
		servers: found.Server, ca: found.CA, source: "profile " + name,
		key: keySource{file: found.KeyFile}, plaintext: found.Plaintext,
	}, err
}

// parseProfile returns the profile that the flags describe. It ignores the environment.
func parseProfile(cmd *cobra.Command) (clusterProfile, error) {
	flag := func(name string) string { return cmd.Flags().Lookup(name).Value.String() }
	if !cmd.Flags().Changed("server") {
		return clusterProfile{}, exit.Usage("name the brokers with --server")
	}
	p := clusterProfile{flag("server"), flag("tls-ca"), flag("key-file"), flag("allow-plaintext") == "true"}
	if info, err := os.Stat(p.KeyFile); (err == nil && !info.Mode().IsRegular()) || p.KeyFile == "/dev/stdin" {
		return p, exit.Usage("--key-file %s: a profile stores only the path, so save the key in a regular file",
			p.KeyFile)
	}
	at := target{
		servers: p.Server, ca: p.CA, source: "--server",
		key: keySource{file: p.KeyFile, anonymous: p.KeyFile == ""}, plaintext: p.Plaintext,
	}
	_, err := at.configure(cmd, client.Config{})
	for _, path := range []*string{&p.CA, &p.KeyFile} {
		if *path != "" {
			*path = files.Absolute(*path)
		}
	}
	return p, err
}

// NewProfile returns the profile command.
func NewProfile(std terminal.Streams) *cobra.Command {
	set := &cobra.Command{
		Use: "set NAME", Short: "Save connection flags as a profile", Args: flags.OneArg("profile"),
		Long: `Save --server, --tls-ca, --key-file and --allow-plaintext as a profile. It
stores the path of the key file, not the key.`,
		Example: "  malachi profile set prod --server broker1 --tls-ca ca.pem --key-file admin.key",
		RunE: func(cmd *cobra.Command, args []string) error {
			p, err := parseProfile(cmd)
			if err != nil {
				return err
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
				row("NAME", "IN USE", "SERVER", "TLS CA", "KEY FILE")
				for _, name := range slices.Sorted(maps.Keys(all.Profiles)) {
					mark := ""
					if name == all.Current {
						mark = "*"
					}
					p := all.Profiles[name]
					row(name, mark, p.Server, p.CA, p.KeyFile)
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
