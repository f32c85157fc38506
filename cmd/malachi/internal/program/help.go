package program

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
)

const (
	// HelpWidth is the length of the longest line of help.
	HelpWidth = 80
	// flagColumn is where flag descriptions start. A longer flag gets a line of its own.
	flagColumn = 28
)

func init() {
	cobra.AddTemplateFunc("formatFlags", FormatFlags)
}

// useWrappedFlagHelp makes root and its subcommands list their flags with FormatFlags.
func useWrappedFlagHelp(root *cobra.Command) {
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", " | formatFlags"))
}

// FormatFlags lists flags within HelpWidth. Unlike pflag, it prints a boolean flag without
// "[=true|false]".
func FormatFlags(set *pflag.FlagSet) string {
	var out strings.Builder
	set.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		name := "      --" + f.Name
		if f.Shorthand != "" {
			name = "  -" + f.Shorthand + ", --" + f.Name
		}
		argument, usage := pflag.UnquoteUsage(f)
		if f.Value.Type() != "bool" {
			name += " " + argument
		}
		switch f.DefValue {
		case "", "0", "0B", "false", "[]":
		default:
			usage += " (default: " + f.DefValue + ")"
		}
		if len(name)+2 > flagColumn {
			out.WriteString(name + "\n")
			name = ""
		}
		for _, line := range wrapWords(usage, HelpWidth-flagColumn) {
			fmt.Fprintf(&out, "%-*s%s\n", flagColumn, name, line)
			name = ""
		}
	})
	return out.String()
}

// wrapWords breaks text at spaces into lines of at most width bytes, unless a word is longer.
func wrapWords(text string, width int) (lines []string) {
	for word := range strings.FieldsSeq(text) {
		if last := len(lines) - 1; last >= 0 && len(lines[last])+1+len(word) <= width {
			lines[last] += " " + word
		} else {
			lines = append(lines, word)
		}
	}
	return lines
}

// FormatExitCodes returns the paragraph on exit codes for the main help.
func FormatExitCodes() string {
	var codes []string
	for _, e := range exit.Meanings {
		codes = append(codes, fmt.Sprintf("%d %s", e.Code, e.Text))
	}
	return strings.Join(wrapWords("Exit codes: "+strings.Join(codes, ", ")+".", HelpWidth), "\n")
}
