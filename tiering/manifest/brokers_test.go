package manifest

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Corrupt, foreign and newer-format lists are rejected.
func TestBrokerListRoundTrips(t *testing.T) {
	b := memstore.New(memstore.Config{})
	if _, err := ReadBrokers(t.Context(), b, theCluster); !errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("nothing was recorded: %v", err)
	}
	for _, want := range [][]string{{"10.0.0.1:4042", "[::1]:4042", "broker3:4042"}, {"broker3:4042"}, nil} {
		if err := WriteBrokers(t.Context(), b, theCluster, want); err != nil {
			t.Fatal(err)
		}
		if got, err := ReadBrokers(t.Context(), b, theCluster); err != nil || !slices.Equal(got, want) {
			t.Errorf("recorded %q, read %q, %v", want, got, err)
		}
	}
	// The format is frozen.
	const file = "malachi-brokers 1 0102030405060708090a0b0c0d0e0f10\nbroker1:4042\n10.0.0.2:4042\na0612acf\n"
	cluster, err := storage.ParseClusterID("0102030405060708090a0b0c0d0e0f10")
	if err != nil {
		t.Fatal(err)
	}
	if got := string(encodeBrokers(cluster, []string{"broker1:4042", "10.0.0.2:4042"})); got != file {
		t.Errorf("it is written as %q", got)
	}
	if got, err := decodeBrokers(cluster, []byte(file)); err != nil ||
		!slices.Equal(got, []string{"broker1:4042", "10.0.0.2:4042"}) {
		t.Errorf("read %q, %v", got, err)
	}
	for i := range file {
		spoilt := []byte(file)
		spoilt[i] ^= 1
		if got, err := decodeBrokers(cluster, spoilt); !errors.Is(err, storage.ErrCorrupt) &&
			!errors.Is(err, storage.ErrNewerFormat) {
			t.Errorf("byte %d is wrong: %q, %v", i, got, err)
		}
	}
	if _, err := decodeBrokers(theCluster, []byte(file)); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("another cluster's: %v", err)
	}
	if _, err := decodeBrokers(cluster, []byte(strings.Replace(file, "brokers 1", "brokers 2", 1))); !errors.Is(err,
		storage.ErrNewerFormat) {
		t.Errorf("a newer format: %v", err)
	}
	for _, text := range []string{"", "\n", "\n\n", file[:20]} {
		if _, err := decodeBrokers(cluster, []byte(text)); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%q: got %v, want ErrCorrupt", text, err)
		}
	}
}
