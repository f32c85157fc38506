package broker

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestInvalidHostnamesAreRejected(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"broker1": "", "my_host": "", "::1": "", "[::1]": "", "10.0.0.1": "", "fe80::1%eth0": "",
		" Broker1.example.net ": "",
		"0.0.0.0":               "wildcard address", "[::]": "wildcard address",
		"http://broker1:4040/": "such as broker1", "broker1:4040": "such as broker1", "[::1]:4040": "such as ::1",
		"broker 1": "want a host without",
	} {
		err := Config{Data: "d", Advertise: name}.Validate()
		if (err != nil) != (want != "") ||
			(err != nil && (!strings.HasPrefix(err.Error(), "advertise ") || !strings.Contains(err.Error(), want))) {
			t.Errorf("%q: %v, want %q", name, err, want)
		}
	}
	for address, want := range map[string]string{
		"broker1:4042": "", "my_host:4042": "", "[::1]:4042": "", "[0:0::1]:04042": "",
		"http://broker1:4142": "such as broker1:4142", "http://broker1/": "such as broker1:4052",
		"broker1": "such as broker1:4052", "::1": "such as [::1]:4052",
		"broker1:0": "such as broker1:4052", "broker1 broker2:4042": "want the rpc address",
		":4042": "want the rpc address", "broker1:http": "want the rpc address",
	} {
		err := Config{Data: "d", RPC: "127.0.0.1:4052", Join: []string{address}}.Validate()
		if (err != nil) != (want != "") ||
			(err != nil && (!strings.HasPrefix(err.Error(), "join ") || !strings.Contains(err.Error(), want))) {
			t.Errorf("%q: %v, want %q", address, err, want)
		}
	}
}

// The check must also create no files.
func TestCheckMatchesStartupValidation(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, []byte("x"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		change func(*Config)
		want   error
		says   string
	}{
		"good": {func(*Config) {}, nil, ""},
		"founders": {func(c *Config) {
			c.BootstrapExpect, c.Founders = 2, []string{"localhost:4042", "b:4042"}
		}, storage.ErrInvalid, "own address 127.0.0.1:4042: add it, or set advertise"},
		"founders, good": {func(c *Config) {
			c.BootstrapExpect, c.Founders, c.Advertise = 2, []string{"a:4042", "b:4042"}, "A"
		}, nil, ""},
		"a file": {func(c *Config) { c.Data = file }, storage.ErrDataDirRefused, "data directory"},
		"below a file": {func(c *Config) {
			c.Data = filepath.Join(file, "below")
		}, storage.ErrDataDirRefused, "data directory"},
		"others' files": {func(c *Config) {
			c.Data = filepath.Dir(file)
		}, storage.ErrDataDirRefused, `it holds "file"`},
		"another's host": {func(c *Config) {
			c.API, c.Insecure = "192.0.2.1:4040", true
		}, storage.ErrInvalid, `api "192.0.2.1:4040": cannot listen on this address`},
	} {
		cfg := Config{Data: filepath.Join(t.TempDir(), "not", "there")}
		c.change(&cfg)
		err := cfg.Check(t.Context())
		if !errors.Is(err, c.want) || (err != nil && !strings.Contains(err.Error(), c.says)) {
			t.Errorf("%s: %v, want %q", name, err, c.says)
		}
		if _, err := os.Stat(filepath.Dir(cfg.Data)); name == "good" && !errors.Is(err, os.ErrNotExist) {
			t.Errorf("it has made the directory: %v", err)
		}
	}
}

func TestForeignRaftDirIsRejectedBeforeAdmission(t *testing.T) {
	t.Parallel()
	cfg := Config{
		Data: filepath.Join(t.TempDir(), "data"), RaftDir: t.TempDir(), API: "127.0.0.1:0", Ops: "127.0.0.1:0",
		RPC: "127.0.0.1:0", Raft: "127.0.0.1:0", Gossip: "127.0.0.1:0", Bootstrap: true,
	}
	if err := os.WriteFile(filepath.Join(cfg.RaftDir, "IDENTITY"), []byte("cluster a broker b\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, refuse := range map[string]func() error{
		"check": func() error { return cfg.Check(t.Context()) },
		"start": func() error {
			_, err := Open(t.Context(), cfg, Deps{UnderTest: true})
			return err
		},
	} {
		if err := refuse(); !errors.Is(err, storage.ErrDataDirRefused) ||
			!strings.Contains(err.Error(), "correct the paths, or empty both") {
			t.Errorf("%s: got %v, want ErrDataDirRefused and the text %q",
				name, err, "correct the paths, or empty both")
		}
	}
	if marker, err := os.ReadFile(filepath.Join(cfg.Data, "MALACHI")); err != nil ||
		!strings.Contains(string(marker), `"cluster_id":""`) {
		t.Errorf("it has come to a cluster: %v: %s", err, marker)
	}
}

func TestStartupWaitsForOwnDNSName(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	log := slog.New(slog.NewTextHandler(onWrite(func(line string) {
		if strings.Contains(line, "the advertised name does not resolve yet") {
			cancel()
		}
	}), nil))
	_, err := Open(ctx, Config{
		Data: t.TempDir(), API: "127.0.0.1:0", Ops: "127.0.0.1:0", RPC: "127.0.0.1:0", Raft: "127.0.0.1:0",
		Gossip: "127.0.0.1:0", Bootstrap: true, Advertise: "no..name", JournalFileBytes: 16 << 20,
		JournalMaxBytes: 64 << 20,
	}, Deps{Logger: log})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("the start ended with %v", err)
	}
}

// onWrite is a log that a test listens to.
type onWrite func(string)

func (f onWrite) Write(b []byte) (int, error) {
	f(string(b))
	return len(b), nil
}

func TestFirstStartReportsRequiredDiskSpace(t *testing.T) {
	t.Parallel()
	for size, want := range map[int64]string{0: "needs 144 MiB", 16 << 20: "needs 48 MiB"} {
		err := (&Broker{cfg: Config{JournalFileBytes: size}}).explainDiskFull(syscall.ENOSPC)
		if !errors.Is(err, storage.ErrDiskFull) || !strings.Contains(err.Error(), want) {
			t.Errorf("journal_file_bytes %d: %v, want %q", size, err, want)
		}
	}
}
