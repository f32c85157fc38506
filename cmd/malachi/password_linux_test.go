package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestPasswordPromptHidesItsInputAndRestoresTheEcho(t *testing.T) {
	server, keyFile := clienttest.StartEnforcing(t), filepath.Join(t.TempDir(), "key")
	server.CreateUser(t, "app", nil)
	if err := os.WriteFile(keyFile, []byte(server.AdminKey()), 0o600); err != nil {
		t.Fatal(err)
	}
	for repeated, want := range map[string]int{"hunter2": exit.OK, "hunter3": 2, "": exit.Other} {
		s := newScreen(t)
		isHidden := func() bool {
			settings, err := unix.IoctlGetTermios(int(s.program.Fd()), unix.TCGETS)
			return err == nil && settings.Lflag&unix.ECHO == 0
		}
		ctx, interrupt := context.WithCancel(t.Context())
		code := s.run(ctx, "password", "set", "app", "--server", server.URL(), "--key-file", keyFile)
		for _, step := range [][2]string{{"Password: ", "hunter2"}, {"Repeat it: ", repeated}} {
			s.await(t, step[0])
			testwait.Until(t, "the echo is off", isHidden)
			if step[1] == "" {
				interrupt()
			} else {
				s.keys.WriteString(step[1] + "\n")
			}
		}
		if got := s.ended(t, code); got != want || isHidden() || strings.Contains(s.text(), "hunter") {
			t.Errorf("%q: exit %d, hidden %t:\n%s", repeated, got, isHidden(), s.text())
		}
		interrupt()
	}
}
