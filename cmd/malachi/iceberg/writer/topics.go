package writer

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
)

// minListInterval limits how often the topics are listed.
const minListInterval = 10 * time.Second

func (w *Writer) hasWildcards() bool {
	return slices.ContainsFunc(w.cfg.Topics, func(p flags.Pattern) bool {
		return !p.Excludes && strings.Contains(p.Text, "*")
	})
}

// listTopics adds the topics that match, if that is due. It fails only if the run cannot begin.
func (w *Writer) listTopics(ctx context.Context) error {
	isFirst := w.listAt.IsZero()
	if !isFirst && (!w.cfg.Follow || !w.hasWildcards() || time.Until(w.listAt) > 0 || ctx.Err() != nil) {
		return nil
	}
	w.listAt = time.Now().Add(max(w.cfg.Interval, minListInterval))
	topics := w.cfg.Topics.ListLiterals()
	var err error
	if w.hasWildcards() {
		var listed []string
		listed, err = w.deps.Source.ListTopics(ctx)
		topics = append(topics, slices.DeleteFunc(listed, func(name string) bool {
			return !w.cfg.Topics.Matches(name) || strings.HasPrefix(name, ".") // those are the brokers' own
		})...)
	}
	switch {
	case err != nil && isFirst && !(w.cfg.Follow && isBrokerOutage(err)):
		return w.deps.Explain(err)
	case err != nil:
		if text := exit.Message(w.deps.Explain(err)); text != w.listFailure && ctx.Err() == nil {
			w.listFailure = text
			w.deps.Say("new topics cannot be found: %s; retrying", text)
		}
		return nil
	case len(topics) == 0 && isFirst && !w.cfg.Follow:
		return fmt.Errorf("no topic that this user can see matches: see malachi topic list: %w", exit.ErrNothingHere)
	case len(topics) == 0 && isFirst:
		w.deps.Say("no topic that this user can see matches yet")
	}
	w.listFailure = ""
	w.addTopics(topics)
	return nil
}

func (w *Writer) addTopics(topics []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, topic := range topics {
		if w.tables[topic] == nil {
			t := lake.NewTable(w.deps.Catalog, topic)
			t.Turn = w.turn
			w.tables[topic] = &entry{
				topic:   topic,
				table:   t,
				backoff: newBackoff(),
				status:  status{caughtUp: time.Now()},
			}
		}
	}
}

// forgetIfDeleted ends the visits of a table whose topic is gone, unless it has work to finish.
func (w *Writer) forgetIfDeleted(e *entry) {
	if !e.isDeleted || e.failure != nil || e.table.State.Erasures.Count > 0 || e.table.State.IsRewriting() {
		return
	}
	w.deps.Say("topic %s was deleted; its table stays, without the records and erasures since its last commit: "+
		"repeat such erasures with `malachi-iceberg erase`", e.topic)
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.tables, e.topic)
}
