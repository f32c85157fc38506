package records

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/storage"
)

// minIDLength is the length of the shortest record ID. A range ID is longer.
const minIDLength = 15

// skipTarget is the value of --skip: the ID of a record or a range, or else a Kafka partition.
type skipTarget struct {
	id        string
	partition int32
}

func parseSkipTarget(text string) (skipTarget, error) {
	text = strings.TrimSpace(text)
	if len(text) >= minIDLength {
		return skipTarget{id: text}, nil
	}
	number, err := values.Count[int32](text)
	if err != nil {
		return skipTarget{}, exit.Usage(
			"--skip %q: want a record ID, a range ID, or the number of a Kafka partition",
			text,
		)
	}
	return skipTarget{partition: number}, nil
}

// skip moves a group past one record, and describes that record. The change names the record, so
// its retries skip nothing more.
func (t skipTarget) skip(
	ctx context.Context, s *session.Session, std terminal.Streams, topic, group string, reset client.GroupReset,
) (_ *v1.ResetGroupResponse, record string, _ error) {
	if t.id != "" {
		return skipByID(ctx, s, topic, group, t.id, reset)
	}
	skipped, err := readUncommitted(ctx, s, std, topic, group, t.partition)
	if err != nil {
		return nil, "", explainReadError(ctx, s, "skip record", err)
	}
	reset.To = client.AtOffset(t.partition, skipped.Offset+1)
	resp, err := s.ResetGroup(ctx, topic, group, reset)
	if err != nil {
		return nil, "", exit.Failed(ctx, s.Server, "reset group", err)
	}
	return resp, fmt.Sprintf("the record at %d@%d", t.partition, skipped.Offset), nil
}

// skipByID skips a record of a native group. A dry run first turns a range ID into a record ID.
func skipByID(
	ctx context.Context, s *session.Session, topic, group, id string, reset client.GroupReset,
) (_ *v1.ResetGroupResponse, record string, _ error) {
	send := func(id string, dryRun bool) (*v1.ResetGroupResponse, error) {
		return session.Call(ctx, s, "skip record", s.Groups().ResetGroup, &v1.ResetGroupRequest{
			Topic: topic, Group: group, To: &v1.ResetGroupRequest_Skip{Skip: id}, Force: reset.Force, DryRun: dryRun,
		})
	}
	resp, err := send(id, true)
	if err == nil && !reset.DryRun {
		resp, err = send(resp.GetSkipped().GetId(), false)
	}
	if err != nil {
		return nil, "", err
	}
	r := resp.GetSkipped()
	return resp, fmt.Sprintf("record %s, with key %s and value %s", r.GetId(), abbreviate(r.GetKey()),
		abbreviate(r.GetValue())), nil
}

// abbreviate quotes the start of a key or a value.
func abbreviate(p *v1.Payload) string {
	const maxBytes = 200
	text := p.GetText() + string(p.GetData())
	if len(text) > maxBytes {
		return fmt.Sprintf("%q...", text[:maxBytes])
	}
	return fmt.Sprintf("%q", text)
}

// readUncommitted returns the record at which a Kafka group resumes in a partition. Offsets are not
// consecutive, so it can be far ahead of the commit.
func readUncommitted(
	ctx context.Context, s *session.Session, std terminal.Streams, topic, group string, number int32,
) (none client.Record, _ error) {
	g, err := session.Call(ctx, s, "describe group", s.Groups().DescribeGroup,
		&v1.DescribeGroupRequest{Topic: topic, Group: group})
	if err != nil {
		return none, err
	}
	i := slices.IndexFunc(g.GetPositions(), func(p *v1.GroupPositionInfo) bool {
		return p.GetKafkaPartition() == number && p.GetKafkaOffset() >= 0
	})
	switch {
	case !g.GetKafka():
		return none, fmt.Errorf("--skip with a partition needs a Kafka group, but %s is a native one: name the "+
			"record by its ID, or its range from `%s`: %w",
			group, shell.FormatGroupCommand("describe", topic, group), storage.ErrConflict)
	case i < 0: // its consumers start where auto.offset.reset says
		return none, fmt.Errorf(
			"group %s has no committed offset in partition %d: see `%s`, or use --to %[2]d@OFFSET: %[4]w",
			group,
			number,
			shell.FormatGroupCommand("describe", topic, group),
			storage.ErrConflict,
		)
	}
	consumer, err := s.Consume(topic, client.ConsumeConfig{
		From: client.AtOffset(number, g.GetPositions()[i].GetKafkaOffset()), ExitAtEnd: true, MaxRecords: 1,
		OnGap: func(g client.Gap) { terminal.Say(std.Err, "malachi: gap: %s", terminal.GapText(g)) },
	})
	if err != nil {
		return none, err
	}
	for r, err := range consumer.Records(ctx) {
		return r, err
	}
	return none, fmt.Errorf("group %s has committed all records of partition %d, so there is none to skip: %w",
		group, number, storage.ErrConflict)
}
