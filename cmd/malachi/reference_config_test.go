package main

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/settings"
)

// configurationPage generates the settings reference from the example configuration, which has an
// introduction and then a heading or one commented key per paragraph. A test in package server
// checks that the example has every key.
func configurationPage(t *testing.T) string {
	example, err := os.ReadFile("../../deploy/server.example.yaml")
	if err != nil {
		t.Fatal(err)
	}
	uncomment := strings.NewReplacer("# ", "", "#\n", "\n")
	paragraphs := strings.Split(strings.TrimSpace(string(example)), "\n\n")
	var out strings.Builder
	out.WriteString("# Configuration\n\n" + uncomment.Replace(paragraphs[0]) + `

## Broker settings

[server.example.yaml](../../deploy/server.example.yaml) has these settings as a commented file.
If a setting that must agree differs between brokers, the cluster's status and the console warn.
That affects neither the health state nor readiness, so you can change it in a rolling restart.

A cluster on several machines needs the first group of settings, and the first four for TLS.
`)
	for _, paragraph := range paragraphs[2:] {
		if subject, isHeading := strings.CutPrefix(paragraph, "## "); isHeading {
			fmt.Fprintf(&out, "\n### %s\n\n| setting | default | description |\n| --- | --- | --- |\n", subject)
			continue
		}
		lines := strings.Split(paragraph, "\n")
		setting, isExample := strings.CutPrefix(lines[len(lines)-1], "# ")
		key, value, ok := strings.Cut(setting, ": ")
		comment := uncomment.Replace(strings.Join(lines[:len(lines)-1], " "))
		if !ok || comment == "" {
			t.Fatalf("want a comment and one setting, got:\n%s", paragraph)
		}
		description, byDefault, stated := strings.Cut(comment, " Default: ")
		if isExample {
			description += " Example: `" + value + "`."
		} else if !stated {
			byDefault = "`" + value + "`"
		}
		fmt.Fprintf(&out, "| `%s` | %s | %s |\n", key, strings.TrimSuffix(byDefault, "."), description)
	}
	out.WriteString(`
## Policy settings

Topic settings are stored in the cluster and change without a restart. [Policies](../operate/policies.md)
explains them and gives their built-in values. CLI flags use hyphens instead of underscores.

| setting | description |
| --- | --- |
`)
	for _, s := range settings.All {
		fmt.Fprintf(&out, "| `%s` | %s |\n", s.Name, s.Usage)
	}
	return out.String()
}
