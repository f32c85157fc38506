package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// pages and shells list the man pages and completion scripts in the work directory.
var (
	pages  = []string{"malachi.1", "malachi-server.yaml.5"}
	shells = []string{"malachi.bash", "malachi.zsh", "malachi.fish"}
)

// manual generates man pages from the docs, and shell completions from the binary.
func (r *release) manual(ctx context.Context) error {
	commands, err := os.ReadFile(filepath.Join(r.root, "docs", "reference", "commands.md"))
	if err != nil {
		return err
	}
	settings, err := os.ReadFile(filepath.Join(r.root, "deploy", "server.example.yaml"))
	if err != nil {
		return err
	}
	date := r.made.Format("2006-01-02")
	for name, text := range map[string]string{
		pages[0]: commandsPage(string(commands), date, r.version),
		pages[1]: header("MALACHI-SERVER.YAML", 5, date,
			r.version) + ".SH NAME\nmalachi\\-server.yaml \\- configuration of a Malachi broker\n" +
			".SH SETTINGS\n" + literal(string(settings)) + ".SH SEE ALSO\n.BR malachi (1)\n",
	} {
		if err := os.WriteFile(filepath.Join(r.work, name), []byte(text), 0o644); err != nil {
			return err
		}
	}
	for _, name := range shells {
		program, err := filepath.Abs(r.binary(host))
		if err != nil {
			return err
		}
		text, err := r.output(ctx, program, "completion", strings.TrimPrefix(filepath.Ext(name), "."))
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(r.work, name), []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}

func header(title string, section int, date, version string) string {
	return fmt.Sprintf(".TH %s %d %s \"Malachi %s\"\n", title, section, date, version)
}

// commandsPage converts the CLI reference to a man page with one section per command.
func commandsPage(markdown, date, version string) string {
	var out strings.Builder
	out.WriteString(header("MALACHI", 1, date, version) +
		".SH NAME\nmalachi \\- a log service: topics of ordered records, durable when acknowledged\n.SH SYNOPSIS\n" +
		".B malachi\n.I COMMAND\n.RI [ FLAGS ]\n.SH FLAGS OF ALL COMMANDS\n")
	for n, part := range strings.Split(markdown, "```") {
		text := strings.Trim(strings.TrimPrefix(part, "text\n"), "\n")
		if n%2 == 1 {
			out.WriteString(literal(text))
		} else if _, heading, ok := strings.Cut(text, "## "); ok && n > 0 {
			out.WriteString(".SH " + strings.ToUpper(escape(heading)) + "\n")
		}
	}
	out.WriteString(".SH SEE ALSO\n.BR malachi\\-server.yaml (5)\n")
	return out.String()
}

// literal renders preformatted text.
func literal(text string) string {
	var out strings.Builder
	out.WriteString(".nf\n")
	for line := range strings.SplitSeq(strings.Trim(text, "\n"), "\n") {
		out.WriteString(escape(line) + "\n")
	}
	out.WriteString(".fi\n")
	return out.String()
}

// escape keeps roff from reading a line as anything but text.
func escape(line string) string {
	line = strings.NewReplacer(`\`, `\e`, "-", `\-`, "`", `\(ga`, "'", `\(aq`, "^", `\(ha`, "~", `\(ti`).Replace(line)
	if strings.HasPrefix(line, ".") {
		line = `\&` + line
	}
	return line
}
