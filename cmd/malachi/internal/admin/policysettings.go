package admin

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
)

// wordInherit is the flag value that unsets a setting.
const wordInherit = "inherit"

// policyFlags adds a flag for each setting. The returned function parses them into the settings to
// set and the names to unset.
func policyFlags(f *pflag.FlagSet) func() (*v1.PolicySettings, []string, error) {
	words := map[string]*string{}
	for _, p := range settings.All {
		words[p.Name] = f.String(flagName(p.Name), "", p.Usage+"; or inherit")
	}
	return func() (*v1.PolicySettings, []string, error) {
		set, unset := &v1.PolicySettings{}, []string(nil)
		for _, p := range settings.All {
			if !f.Changed(flagName(p.Name)) {
				continue
			}
			word := *words[p.Name]
			if word == wordInherit {
				unset = append(unset, p.Name)
				continue
			}
			if err := p.Parse(set, word); err != nil {
				return nil, nil, exit.Usage("--%s %q: %v", flagName(p.Name), word, err)
			}
		}
		return set, unset, nil
	}
}

func flagName(setting string) string { return strings.ReplaceAll(setting, "_", "-") }
