// Package flags provides typed flags, argument validation, confirmation prompts and spelling
// suggestions for the CLI.
package flags

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/internal/values"
)

// valueFlag adapts a parser and a formatter to pflag.Value.
type valueFlag[T any] struct {
	to    *T
	kind  string
	parse func(string) (T, error)
	text  func(T) string
}

func (f valueFlag[T]) String() string { return f.text(*f.to) }
func (f valueFlag[T]) Type() string   { return f.kind }

// Set parses s, and keeps the old value on an error.
func (f valueFlag[T]) Set(s string) (err error) {
	v, err := f.parse(s)
	if err == nil {
		*f.to = v
	}
	return err
}

// Duration returns a duration flag that stores its value in to.
func Duration(to *time.Duration, byDefault time.Duration) pflag.Value {
	*to = byDefault
	return valueFlag[time.Duration]{to, "duration", values.Duration, func(d time.Duration) string {
		if d == 0 {
			return "0" // pflag omits a default of "0" from the help
		}
		return values.DurationText(d)
	}}
}

// Count returns a non-negative integer flag that stores its value in to.
func Count[N int | int32 | int64 | uint64](to *N, byDefault N) pflag.Value {
	*to = byDefault
	return valueFlag[N]{to, "int", values.Count[N], func(n N) string { return fmt.Sprint(n) }}
}

// Path returns a path flag that stores its value in to. It expands ~, which shells leave unchanged
// in --data=~/x.
func Path(to *string, byDefault string) pflag.Value {
	*to = byDefault
	return valueFlag[string]{to, "string", files.Home, func(s string) string { return s }}
}

// Size returns a byte size flag that stores its value in to.
func Size(to *int, byDefault int) pflag.Value {
	*to = byDefault
	return valueFlag[int]{to, "size", func(s string) (int, error) {
		n, err := values.Size(s)
		return int(n), err
	}, func(n int) string { return values.SizeText(uint64(n)) }}
}

// Rate returns a flag of bytes per second, such as 20MB or 20MB/s, that stores its value in to.
func Rate(to *uint64) pflag.Value {
	return valueFlag[uint64]{to, "size", func(s string) (uint64, error) {
		return values.Size(strings.TrimSuffix(s, "/s"))
	}, func(n uint64) string { return fmt.Sprint(n) }}
}

// Choice is a flag with a fixed set of values.
type Choice struct {
	Value   string
	choices []string
}

// String returns the selected value.
func (c *Choice) String() string { return c.Value }

// Type lists the values.
func (c *Choice) Type() string { return strings.Join(c.choices, "|") }

// Set selects s if it is an allowed value.
func (c *Choice) Set(s string) error {
	if !slices.Contains(c.choices, s) {
		return fmt.Errorf("want %s", strings.Join(c.choices, ", "))
	}
	c.Value = s
	return nil
}

// NewChoice returns a Choice with a default, which need not be an allowed value.
func NewChoice(value string, choices ...string) Choice { return Choice{value, choices} }

// Output adds -o. The first value is the default.
func Output(cmd *cobra.Command, usage string, choices ...string) *Choice {
	c := &Choice{choices[0], choices}
	cmd.Flags().VarP(c, "output", "o", usage)
	return c
}

// MessageOutput adds -o with the formats table, json and yaml.
func MessageOutput(cmd *cobra.Command) *Choice {
	return Output(cmd, "output format", "table", "json", "yaml")
}
