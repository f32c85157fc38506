package main

import (
	"bytes"
	"io"
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

func TestErrorsAreOneLine(t *testing.T) {
	var errOut bytes.Buffer
	for _, args := range [][]string{
		{"nope"},
		{"topic", "x"},
		{"produce", "--nope"},
		{"dev", "--api", "x", "--ops", "y", "--data", "z"},
		{"topic", "create"},
	} {
		errOut.Reset()
		code := run(t.Context(), args, terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &errOut})
		if code != exit.WrongUsage || strings.Count(errOut.String(), "\n") != 1 {
			t.Errorf("%q: exit %d, %q", args, code, errOut.String())
		}
	}
}
