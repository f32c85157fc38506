package broker

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

func TestValidateReportsEveryError(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O5")
	if err := (Config{Data: "d"}).Validate(); err != nil {
		t.Errorf("the defaults: %v", err)
	}
	err := Config{
		API: "10.0.0.1:4040", Ops: ":4041", Raft: "127.0.0.1:http", Vnodes: 1025, ElectionTimeout: time.Hour,
		ReplaceAfter: 1, SplitAfter: 1, DrainGrace: -1, SegmentMaxBytes: 1, SegmentMaxAge: 1,
		JournalFileBytes: 16<<20 + 1, JournalMaxBytes: 1 << 20,
	}.Validate()
	if !errors.Is(err, storage.ErrInvalid) {
		t.Fatal(err)
	}
	want := []string{
		"data", "api", "ops", "raft", "vnodes", "election_timeout", "replace_after", "split_after", "drain_grace",
		"segment_max_bytes", "segment_max_age",
		"journal_file_bytes", "journal_max_bytes",
	}
	lines := strings.Split(err.Error(), "\n")
	if len(lines) != len(want) {
		t.Errorf("want %d faults, got:\n%v", len(want), err)
	}
	for _, key := range want {
		found := false
		for _, l := range lines {
			found = found || strings.HasPrefix(l, key+" ") || strings.HasPrefix(l, key+":")
		}
		if !found {
			t.Errorf("%s is not reported in:\n%v", key, err)
		}
	}
	// One port for two listeners would let the first of them win.
	err = Config{Data: "d", API: "127.0.0.1:9", Ops: "localhost:9"}.Validate()
	if err == nil || !strings.Contains(err.Error(), "api already uses this port") {
		t.Errorf("got %v", err)
	}
	if err = (Config{
		Data: "d", API: "127.0.0.1:0", Ops: "127.0.0.1:0", RPC: "127.0.0.1:0", Raft: "127.0.0.1:0",
		Gossip: "127.0.0.1:0",
	}).Validate(); err != nil {
		t.Error(err)
	}
}

func TestInvalidDataPathIsRejected(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, []byte("x"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, data := range []string{file, filepath.Join(file, "below")} {
		_, err := Open(t.Context(), Config{
			Data: data, API: "127.0.0.1:0", Ops: "127.0.0.1:0", RPC: "127.0.0.1:0", Raft: "127.0.0.1:0",
			Gossip: "127.0.0.1:0", Bootstrap: true,
		},
			Deps{UnderTest: true})
		if !errors.Is(err, storage.ErrDataDirRefused) {
			t.Errorf("%s: got %v, want ErrDataDirRefused", data, err)
		}
	}
}

func TestAddressesAreNormalized(t *testing.T) {
	t.Parallel()
	clean := Config{
		Data: "d", Advertise: "broker1", Join: []string{"broker1:4042", "broker2:4042", "broker3:4042"},
		Bootstrap: true,
	}
	for _, join := range [][]string{
		{"Broker1:4042", " broker2:4042 ", "BROKER3:4042"},
		{"broker1:4042", "broker2:4042", "broker2:4042", "", "broker3:4042", "broker1:4042"},
	} {
		typed := clean
		typed.Advertise, typed.Join = " Broker1", join
		if err := typed.Validate(); err != nil {
			t.Errorf("%q: got %v, want no error", join, err)
		}
		if got, want := typed.WithDefaults(),
			clean.WithDefaults(); !reflect.DeepEqual(got, want) || typed.Host() != clean.Host() {
			t.Errorf("%q: %+v, want %+v", join, got, want)
		}
	}
	err := Config{Data: "d", BootstrapExpect: 2, Founders: []string{"broker1:4042", "Broker1:4042 "}}.Validate()
	if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), "founders names broker1:4042 twice") {
		t.Errorf("one broker under two spellings: %v", err)
	}
}

func TestHostnameIsAdvertisedWithTLS(t *testing.T) {
	t.Parallel()
	on := func(api, others, ca string) Config {
		return Config{
			API: api + ":1", Ops: others + ":2", RPC: others + ":3", Raft: others + ":4", Gossip: others + ":5",
			TLS: transport.Files{CA: ca},
		}.WithDefaults()
	}
	for _, c := range []struct {
		cfg  Config
		want string
	}{
		{on("Broker1", "Broker1", "ca.pem"), "broker1"},
		{on("broker1", "broker1", ""), ""},
		{on("localhost", "broker1", "ca.pem"), ""},
		{on("10.0.0.1", "10.0.0.1", "ca.pem"), ""},
	} {
		if c.cfg.Advertise != c.want {
			t.Errorf("%s and %s: %q, want %q", c.cfg.API, c.cfg.RPC, c.cfg.Advertise, c.want)
		}
	}
	if alone := on("localhost", "localhost", "ca.pem"); alone.Advertise != "localhost" || alone.Host() != "" {
		t.Errorf("alone: %q, and its certificate must be for %q", alone.Advertise, alone.Host())
	}
}
