package groups

import (
	"cmp"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/kafka"
)

// FindPatternGroups returns the running groups that can fail at storage.LevelElasticPatterns, as
// far as this broker has served them. A group's value is an elastic topic that its pattern matches.
// It is "" if a member's client has listed all topics: only that client knows its pattern, if any.
func (s *Service) FindPatternGroups() map[string]string {
	if !s.deps.Server.OmitsElastic() {
		return nil
	}
	omissions := s.deps.Server.ListOmissions()
	matched := map[string]string{}
	for o := range omissions {
		if t, exists := s.deps.ControlPlane.CachedTopic(o.Topic); exists && t.Partitions.Count == 0 {
			matched[o.Group] = min(o.Topic, cmp.Or(matched[o.Group], o.Topic))
		}
	}
	hasListed := func(m classic.Member) bool {
		_, found := omissions[kafka.Omission{ClientID: m.ClientID}]
		return found
	}
	found := map[string]string{}
	for name, record := range s.deps.ControlPlane.CachedKafkaGroups {
		shown := record.Record
		if record.Table != nil {
			shown = record.Table.ShowAsClassic()
		}
		isConsuming := len(shown.Members) > 0 && (record.Table != nil || shown.ProtocolType == "consumer")
		if isConsuming && (matched[name] != "" || slices.ContainsFunc(shown.Members, hasListed)) {
			found[strings.ToValidUTF8(name, "?")] = matched[name]
		}
	}
	return found
}
