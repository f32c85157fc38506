package metadata

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// beginReplacement creates "orders" as topic 5, and imports topic 1 in its place, up to the last
// step.
func beginReplacement() []Command {
	begin := importTopic(10)
	begin.Topic.RestoreTime, begin.Topic.Replaces = 960, uid(5)
	return []Command{
		&AdoptLevel{Level: 23}, create("orders", 5), begin,
		importSegments(0, importedSegment(1, 0, 30)),
	}
}

func goldenReplacementCommands() []Command {
	protect := &UpdateTopic{
		Name:               "orders",
		UID:                uid(5),
		Nonce:              nonce(20),
		DeletionProtection: new(true),
		ExpectVersion:      1,
	}
	return slices.Concat([]Command{initCommand(everything)}, beginReplacement(), []Command{
		protect, open("orders", 5, 0, 0, 11), finishImport(10, false), seal("orders", 5, 0, 0, 12),
		finishImport(10, false), finishImport(10, false),
	})
}

func TestImportReplacesOnlyATopicThatCannotHaveARecord(t *testing.T) {
	inv.Covers(t, "INV-F2")
	opened := open("orders", 5, 0, 0, 11)
	for name, c := range map[string]struct {
		meanwhile []Command
		want      Outcome
	}{
		"untouched":     {nil, OutcomeOK},
		"empty segment": {[]Command{opened, seal("orders", 5, 0, 0, 12)}, OutcomeOK},
		"deleted":       {[]Command{&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900}}, OutcomeOK},
		"open segment":  {[]Command{opened}, OutcomeExists},
		"record":        {[]Command{opened, seal("orders", 5, 0, 1, 12)}, OutcomeExists},
		"created again": {
			[]Command{&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900}, create("orders", 6)}, OutcomeExists,
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := mustAll(t, newMachine(t), append(beginReplacement(), c.meanwhile...)...)
			if c.want != OutcomeOK {
				refused(t, m, finishImport(10, false), c.want)
				return
			}
			m = mustAll(t, m, finishImport(10, false))
			if got, _ := m.View().Topic("orders"); got.UID != uid(1) || !topicOf(t, m, 5).IsDiscarded() {
				t.Errorf("the name belongs to %s, and the other topic is %+v", got.UID, topicOf(t, m, 5))
			}
			if got := apply(t, m, open("orders", 5, 1, 0, 13)); got.Outcome == OutcomeOK {
				t.Error("the replaced topic has opened a segment")
			}
		})
	}
}
