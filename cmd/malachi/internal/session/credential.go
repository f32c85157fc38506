package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/login"
	"github.com/malachilog/malachi/internal/core/access"
)

// keyFileTTL is how often a running command reads its key file again, to pick up a rotated key or a
// renewed token.
const keyFileTTL = time.Second

// keySource is where a command's credential comes from. If it is zero, a stored login applies.
type keySource struct {
	file, key string
	anonymous bool // not even a login
}

// resolveKey uses the first of --key-file, the environment and the profile. The environment does
// not apply with --profile, because its key is meant for another cluster.
func resolveKey(cmd *cobra.Command, ofProfile string, useEnv bool) (keySource, error) {
	if file, source := FlagOrEnv(cmd, "key-file", ""); source == "--key-file" {
		if file == "" {
			return keySource{}, exit.Usage("--key-file is empty: give the path of a key file")
		}
		return resolveKeyFile(cmd, file)
	}
	env := keySource{file: os.Getenv("MALACHI_KEY_FILE"), key: os.Getenv("MALACHI_KEY")}
	switch {
	case !useEnv || env == keySource{}:
		return keySource{file: ofProfile}, nil
	case env.file != "" && env.key != "":
		return keySource{}, exit.Usage("both MALACHI_KEY_FILE and MALACHI_KEY are set: unset one")
	case env.file != "":
		return resolveKeyFile(cmd, env.file)
	}
	return env, nil
}

// ExplainIgnoredKey adds the cause to an authentication error if --server or MALACHI_SERVER has
// kept the command from using the key of the current profile. It returns other errors unchanged.
func ExplainIgnoredKey(cmd *cobra.Command, err error) error {
	if !errors.Is(err, client.ErrUnauthenticated) {
		return err
	}
	at, invalid := resolveTarget(cmd)
	named, _ := FlagOrEnv(cmd, "profile", "")
	if invalid != nil || named != "" || at.key != (keySource{}) {
		return err
	}
	all, unreadable := readProfiles()
	name := cmp.Or(os.Getenv("MALACHI_PROFILE"), all.Current)
	if unreadable != nil || all.Profiles[name].KeyFile == "" {
		return err
	}
	return fmt.Errorf("%w; the key of profile %s was not used, because %s names an address that it does not list: "+
		"to use the profile, pass --profile %s", err, name, at.source, name)
}

// pipedKey is the context key of a credential that was read from a pipe.
type pipedKey struct{}

// resolveKeyFile reads a pipe, such as /dev/stdin, once for all sessions of a command.
func resolveKeyFile(cmd *cobra.Command, path string) (keySource, error) {
	if info, missing := os.Stat(path); missing != nil || info.Mode().IsRegular() {
		return keySource{file: path}, nil
	}
	if key, ok := cmd.Context().Value(pipedKey{}).(string); ok {
		return keySource{key: key}, nil
	}
	key, err := ReadKey(path)
	cmd.SetContext(context.WithValue(cmd.Context(), pipedKey{}, key))
	return keySource{key: key}, err
}

// CheckInput fails if a command would read its input from its key file, and so publish the key or
// find a drained pipe. The path "-" means stdin.
func CheckInput(cmd *cobra.Command, path string) error {
	if path == "-" {
		path = "/dev/stdin"
	}
	keyFile, source := FlagOrEnv(cmd, "key-file", "MALACHI_KEY_FILE")
	input, noInput := os.Stat(path)
	key, noKey := os.Stat(keyFile)
	if noInput == nil && noKey == nil && os.SameFile(input, key) {
		return exit.Usage("%s %s is also the input: pass the key in another file, or in MALACHI_KEY", source, keyFile)
	}
	return nil
}

// allowsPlaintext reports whether the flag or the environment permits credentials without TLS.
func allowsPlaintext(cmd *cobra.Command) (bool, error) {
	text, source := FlagOrEnv(cmd, "allow-plaintext", "MALACHI_ALLOW_PLAINTEXT")
	allow, err := strconv.ParseBool(text)
	if err != nil && text != "" {
		return false, exit.Usage("%s %q: want true or false", source, text)
	}
	return allow, nil
}

// ReadKey returns the key or token in a file. Errors are usage errors and never quote it.
func ReadKey(path string) (string, error) {
	path, err := files.Home(path)
	if err != nil {
		return "", exit.Usage("key file: %w", err)
	}
	key, err := client.ReadKeyFile(path)
	if err != nil {
		return "", exit.AsUsage(err)
	}
	if err := access.CheckCredential(key); err != nil {
		return "", exit.Usage("key file %s: %w", path, err)
	}
	return key, nil
}

// configure sets the credential of cfg, whose Servers must be set.
func (from keySource) configure(cfg *client.Config) (err error) {
	switch {
	case from.anonymous:
	case from.file != "":
		cfg.Credential, err = watchKeyFile(from.file)
	case from.key != "":
		key := strings.TrimSpace(strings.TrimPrefix(from.key, "\ufeff"))
		if err := access.CheckCredential(key); err != nil {
			if _, missing := os.Stat(key); missing == nil {
				err = errors.New("this is the path of a file: set MALACHI_KEY_FILE instead")
			}
			return exit.Usage("MALACHI_KEY: %w", err)
		}
		cfg.Credential = client.StaticCredential(key)
	default:
		store, noHome := login.StoreFor(cfg.Servers)
		if noHome != nil {
			return nil
		}
		var found *login.Login
		if found, err = store.Load(); found != nil {
			cfg.Credential, cfg.Cluster = store.Credential(*found), found.Cluster
		}
	}
	return err
}

// watchKeyFile returns a credential that follows changes of a regular file. While the file is
// unreadable or half written, the previous key stays in use.
func watchKeyFile(path string) (func(context.Context) (string, error), error) {
	type reading struct {
		key string
		at  time.Time
	}
	key, err := ReadKey(path)
	if err != nil {
		return nil, err
	}
	path, _ = files.Home(path) // ReadKey has checked it
	var last atomic.Pointer[reading]
	last.Store(&reading{key, time.Now()})
	return func(context.Context) (string, error) {
		known := last.Load()
		if time.Since(known.at) > keyFileTTL {
			known = &reading{known.key, time.Now()}
			if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() { // a pipe would block
				key, _ := ReadKey(path)
				known.key = cmp.Or(key, known.key)
			}
			last.Store(known)
		}
		return known.key, nil
	}, nil
}
