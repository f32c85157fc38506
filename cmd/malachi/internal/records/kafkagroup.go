package records

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// kafkaGroup is a Kafka group in each of the topics in which the caller may see it.
type kafkaGroup []*v1.DescribeGroupResponse

func readKafkaGroup(ctx context.Context, s *session.Session, name string) (all kafkaGroup, _ error) {
	req := &v1.ListGroupsRequest{Prefix: name, Page: &v1.PageRequest{}}
	for listed, err := range session.Pages(ctx, s, "list groups", s.Groups().ListGroups, req) {
		if err != nil {
			return nil, err
		}
		for _, g := range listed.GetGroups() {
			if g.GetName() != name || !g.GetKafka() { // a native group of that name is another one
				continue
			}
			described, err := session.Call(ctx, s, "describe group", s.Groups().DescribeGroup,
				&v1.DescribeGroupRequest{Topic: g.GetTopic(), Group: name})
			if e, ok := errors.AsType[*client.Error](err); ok && e.Code == connect.CodeNotFound {
				continue // it has left the topic since the list
			}
			if err != nil {
				return nil, err
			}
			all = append(all, described)
		}
	}
	return all, nil
}

// sum returns the lag, its age and the members of all topics. What one topic lacks stays unknown.
func (all kafkaGroup) sum() *v1.DescribeGroupResponse {
	total := &v1.DescribeGroupResponse{}
	var lag uint64
	var age int64
	knowsLag, knowsAge, members := true, true, map[string]bool{}
	for _, g := range all {
		lag += g.GetLag()
		knowsLag = knowsLag && g.Lag != nil
		if g.GetLag() > 0 {
			age = max(age, g.GetLagMs())
			knowsAge = knowsAge && g.LagMs != nil
		}
		for _, m := range g.GetMembers() {
			if !members[m.GetMember()] {
				members[m.GetMember()] = true
				total.Members = append(total.Members, m)
			}
		}
	}
	if knowsLag {
		total.Lag = &lag
	}
	if knowsLag && knowsAge {
		total.LagMs = &age
	}
	return total
}

// encode returns JSON in the style of the API, where 64-bit numbers are strings.
func (all kafkaGroup) encode(name string) ([]byte, error) {
	out := struct {
		Group  string            `json:"group"`
		Lag    string            `json:"lag,omitempty"`
		Topics []json.RawMessage `json:"topics"`
	}{Group: name}
	if lag := all.sum().Lag; lag != nil {
		out.Lag = strconv.FormatUint(*lag, 10)
	}
	for _, g := range all {
		text, err := protojson.MarshalOptions{EmitDefaultValues: true}.Marshal(g)
		if err != nil {
			return nil, err
		}
		out.Topics = append(out.Topics, text)
	}
	return json.Marshal(out)
}

// describeKafkaGroup shows a Kafka group across its topics.
func describeKafkaGroup(cmd *cobra.Command, std terminal.Streams, format, name string) error {
	if name == "" {
		return exit.Usage("the group's name is empty: see malachi group list")
	}
	return session.With(cmd, func(s *session.Session) error {
		all, err := readKafkaGroup(cmd.Context(), s, name)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return fmt.Errorf("no Kafka group is named %q: see malachi group list; for a native group, name the topic "+
				"and the group: %w", name, exit.ErrNothingHere)
		}
		if format != "table" {
			text, err := all.encode(name)
			if err != nil {
				return fmt.Errorf("encode response: %w", err)
			}
			return terminal.ShowJSON(std.Out, format, text)
		}
		if err := terminal.ShowTable(std.Out, all.addRows); err != nil {
			return err
		}
		all.summarize(std)
		return nil
	})
}

func (all kafkaGroup) addRows(row func(...any)) {
	row("TOPIC", "PARTITION", "OFFSET", "LAG", "MEMBER", "HOST")
	for _, g := range all {
		for _, p := range g.GetPositions() {
			row(g.GetTopic(), p.GetKafkaPartition(), p.GetKafkaOffset(), p.Lag, memberText(g, p.GetMember()),
				findMember(g, p.GetMember()).GetHost())
		}
	}
}

func (all kafkaGroup) summarize(std terminal.Streams) {
	total, lag := all.sum(), "the total lag is unknown"
	if total.Lag != nil {
		lag = lagText(total)
	}
	terminal.Say(std.Err, "%s in %s; %s",
		terminal.Count(len(total.GetMembers()), "member"), terminal.Count(len(all), "topic"), lag)
	for _, g := range all {
		warnings := listWarnings(g)
		if g.Lag == nil {
			warnings = append(warnings, lagText(g))
		}
		for _, warning := range warnings {
			terminal.Say(std.Err, "warning: %s: %s", g.GetTopic(), warning)
		}
	}
}
