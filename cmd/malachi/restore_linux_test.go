package main

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/core/access"
)

// guardedBroker runs commands on a broker that has an admin key and a bucket.
type guardedBroker struct {
	t      *testing.T
	bucket string
	flags  []string
}

func startGuardedBroker(t *testing.T, source string) guardedBroker {
	key, dir := access.NewKey([32]byte{1}), t.TempDir()
	hash, _ := access.HashKey(key)
	keyFile := filepath.Join(dir, "admin.key")
	if err := os.WriteFile(keyFile, []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	b := testcluster.New(t, 1).Brokers[0]
	b.AdminKeys, b.Bucket = []access.KeyHash{hash}, "dir:"+filepath.Join(dir, "bucket")
	b.AllowedBuckets = strings.Fields(source)
	b.Start()
	return guardedBroker{t, b.Bucket, []string{"--server", b.URL(), "--key-file", keyFile}}
}

// run requires that a command succeeds. Its input is one record.
func (b guardedBroker) run(line string) {
	b.t.Helper()
	var errs strings.Builder
	std := terminal.Streams{In: strings.NewReader("record\n"), Out: io.Discard, Err: &errs}
	if code := run(b.t.Context(), append(strings.Fields(line), b.flags...), std); code != exit.OK {
		b.t.Fatalf("%s: exit %d: %s", line, code, &errs)
	}
}

func TestTerminalLeadsThroughARestore(t *testing.T) {
	old := startGuardedBroker(t, "")
	for _, line := range []string{
		"user create billing --read orders", "topic create orders", "produce orders", "consume orders --group g -n 1",
		"tiering flush",
	} {
		old.run(line)
	}
	users := filepath.Join(t.TempDir(), "users.json")
	old.run("user export " + users)
	for _, c := range []struct{ mode, users, answer string }{
		{"enforce", users, "y"}, {"open", users, "y"}, {"open", "", "n"},
	} {
		b, s := startGuardedBroker(t, old.bucket), newScreen(t)
		b.run("access set " + c.mode)
		args := []string{"restore", "--from", old.bucket, "--topic", "orders"}
		code := s.run(t.Context(), append(args, b.flags...)...)
		for _, turn := range [][2]string{
			{"File of users", c.users},
			{"(--rewind-groups)?", c.answer},
			{"Restore this", "y"},
		} {
			s.await(t, turn[0])
			io.WriteString(s.keys, turn[1]+"\n")
		}
		if got := s.ended(t, code); got != exit.OK {
			t.Fatalf("%+v: exit %d:\n%s", c, got, s.text())
		}
		s.await(t, "The cluster is copying them")
		if c.answer == "n" {
			s.await(t, "open to everyone. See")
		}
		for _, result := range []string{"imported 1 user", "mode is enforce", "groups resume as of"} {
			if strings.Contains(s.text(), result) != (c.answer == "y") {
				t.Errorf("%+v: wrong about %q:\n%s", c, result, s.text())
			}
		}
	}
}
