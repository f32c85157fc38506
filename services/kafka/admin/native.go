package admin

import (
	"cmp"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// ListSettings returns, for the native API, what DescribeConfigs shows of a topic, without the
// defaults that have no effect. It checks no grant.
func ListSettings(state *root.State, t *metadata.Topic) (out []*v1.KafkaSetting) {
	for _, c := range listTopicConfigs(state, t) {
		setting, _ := override.FindSetting(c.Name)
		if setting.IsInert && c.IsDefault {
			continue
		}
		out = append(out, &v1.KafkaSetting{
			Name: c.Name, Value: *cmp.Or(c.Value, new("")), Overridden: !c.IsDefault, Inert: setting.IsInert,
		})
	}
	return out
}
