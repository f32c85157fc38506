// Package salvage implements `malachi cluster salvage`, which returns to a cluster the metadata and
// the records that it has lost. It only reads the directories that it is given.
package salvage

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/subjects"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// New returns the cluster salvage command.
func New(std terminal.Streams) *cobra.Command {
	j := job{std: std}
	cmd := &cobra.Command{
		Use: "salvage DIR...", Short: "Restore data that the cluster has lost from a broker's disk",
		Long: `Restore what a surviving broker saved because the cluster has lost it.
malachi cluster status names the directory. If several brokers have one, copy
them to one machine and name them all, so that each record is written once.

DIR can also be the data directory of a stopped broker that cannot return to the
cluster. The command then restores the records of which the cluster has no other
copy.

The command creates the missing policies, topics and schemas, and lists the
policies and topics whose settings differ. It writes the records of each topic
to a new topic, because they are older than those written since the recovery.
It then prints the commands that append them to the original topics. It changes
nothing that exists, and deletes nothing.

It leaves out the records whose key has since been deleted or erased or, in a
compacted topic, written again.

Exit code 8 means that a file is damaged. Its intact records are restored.`,
		Example: "  malachi cluster salvage /var/lib/malachi/salvage",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return exit.Usage("name a salvage directory from malachi cluster status")
			}
			return nil
		},
	}
	cmd.Flags().BoolVar(&j.plan, "dry-run", false, "show what would be restored and stop")
	cmd.Flags().StringVar(&j.suffix, "suffix", "-salvaged", "`TEXT` to append to the names of the new topics")
	cmd.Flags().BoolVar(&j.withChangedKeys, "with-changed-keys", false,
		"also restore the records whose copy would undo a later change of their key")
	cmd.RunE = func(cmd *cobra.Command, dirs []string) (err error) {
		if j.suffix == "" {
			return exit.Usage("--suffix is empty: the records need topics of their own")
		}
		j.content = newContent()
		defer j.close()
		if err := j.addDirs(dirs); err != nil {
			return err
		}
		if j.session, err = session.Open(cmd, client.Config{KeylessInOrder: true, Lanes: 1}); err != nil {
			return err
		}
		defer j.session.Quit()
		return j.run(cmd.Context())
	}
	return cmd
}

type job struct {
	*content
	std     terminal.Streams
	session *session.Session
	plan    bool
	suffix  string
	next    []string // commands for the operator

	withChangedKeys bool
}

func (j *job) run(ctx context.Context) (incomplete error) {
	for _, name := range slices.Sorted(maps.Keys(j.policies)) {
		if err := j.restorePolicy(ctx, j.policies[name]); err != nil {
			return err
		}
	}
	for _, name := range slices.Sorted(maps.Keys(j.topics)) {
		if err := j.restoreTopic(ctx, j.topics[name]); err != nil {
			return err
		}
	}
	incomplete = errors.Join(j.damage, j.restoreSchemas(ctx))
	for _, name := range slices.Sorted(maps.Keys(j.segments)) { // one failure does not stop the others
		if err := j.restoreRecords(ctx, name); err != nil {
			incomplete = errors.Join(incomplete, fmt.Errorf("topic %s: %w", name, err))
		}
	}
	for _, path := range j.userFiles {
		j.next = append(j.next, "malachi user import --replace "+terminal.Quote(path))
	}
	if !j.plan && len(j.next) > 0 {
		terminal.Say(j.std.Out, "Review and run these commands. A copied record becomes the last value of its key, "+
			"and\nan import reverts later changes to those users:")
		for _, line := range j.next {
			terminal.Say(j.std.Out, "  %s", line)
		}
	}
	return incomplete
}

// report prints a step that was done, or that a plan would do.
func (j *job) report(done, planned, format string, args ...any) {
	if j.plan {
		done = "would " + planned
	}
	terminal.Say(j.std.Out, "%s %s", done, fmt.Sprintf(format, args...))
}

func (j *job) restorePolicy(ctx context.Context, saved *v1.Policy) error {
	now, err := session.Call(ctx, j.session, "describe policy", j.session.Admin().DescribePolicy,
		&v1.DescribePolicyRequest{Name: saved.GetName()})
	if exit.Code(err) != exit.NotFound {
		if err == nil && !proto.Equal(now.GetPolicy().GetSettings(), saved.GetSettings()) {
			terminal.Say(j.std.Out, "policy %s had other settings before the recovery: see policies-*.json", saved.Name)
		}
		return err
	}
	if !j.plan {
		req := &v1.CreatePolicyRequest{Name: saved.GetName(), Settings: saved.GetSettings(), Nonce: rand.Text()}
		if _, err := session.Call(ctx, j.session, "create policy", j.session.Admin().CreatePolicy, req); err != nil {
			return err
		}
	}
	j.report("created", "create", "policy %s", saved.GetName())
	return nil
}

func (j *job) restoreSchemas(ctx context.Context) error {
	saved, merged := registry.Combine(j.schemas...)
	if merged.Unmerged > 0 {
		terminal.Say(j.std.Out, "the older schemas do not fit beside the newest: salvage each directory separately")
	}
	return subjects.Salvage(ctx, j.std, j.session.Registry(), saved, j.plan, func(text string) {
		j.report("registered", "register", "%s", text)
	})
}

// findTopic returns nil if the cluster has no topic of that name.
func (j *job) findTopic(ctx context.Context, name string) (*v1.Topic, error) {
	res, err := session.Call(ctx, j.session, "describe topic", j.session.Admin().DescribeTopic,
		&v1.DescribeTopicRequest{Name: name})
	if exit.Code(err) == exit.NotFound {
		return nil, nil
	}
	return res.GetTopic(), err
}

func (j *job) restoreTopic(ctx context.Context, saved *v1.Topic) error {
	now, err := j.findTopic(ctx, saved.GetName())
	if err != nil {
		return err
	}
	if now != nil {
		if !proto.Equal(requestLike(now), requestLike(saved)) {
			terminal.Say(j.std.Out, "topic %s had other settings before the recovery: see topics-*.json", saved.Name)
		}
		return nil
	}
	req := requestLike(saved)
	if req.KafkaPartitions > 0 {
		// The saved metadata lacks the offsets of the lost topic. The time in microseconds exceeds
		// the jumps of many restores, and the offsets of a topic that an earlier salvage has
		// created.
		req.MinKafkaOffset = time.Now().UnixMicro()
	}
	if err := j.createTopic(ctx, req); err != nil {
		return err
	}
	j.report("created", "create", "topic %s", saved.GetName())
	return nil
}

// requestLike returns a request for a topic with the settings of t.
func requestLike(t *v1.Topic) *v1.CreateTopicRequest {
	req := &v1.CreateTopicRequest{
		Name: t.GetName(), Labels: t.GetLabels(), DeletionProtection: t.GetDeletionProtection(),
		Policy: t.GetPolicy(), KafkaPartitions: t.GetKafkaPartitions(), Overrides: maps.Clone(t.GetOverrides()),
	}
	// These may have had no effect in t. In a new topic, they would delete tombstones, or send
	// consumers a codec that they lack.
	delete(req.Overrides, override.NameTombstones)
	delete(req.Overrides, override.NameCompression)
	if _, hasUnit := override.ResolveSizeUnit(req.Overrides[override.NameMessageBytes]); hasUnit {
		delete(req.Overrides, override.NameMessageBytes) // it had no effect, and would have one here
	}
	if req.KafkaPartitions == 0 {
		req.InitialRanges = t.GetInitialRanges()
	} else {
		req.Partitioner = t.GetPartitioner()
	}
	return req
}

func (j *job) createTopic(ctx context.Context, req *v1.CreateTopicRequest) (err error) {
	req.Nonce = rand.Text()
	if !j.plan {
		_, err = session.Call(ctx, j.session, "create topic", j.session.Admin().CreateTopic, req)
	}
	return err
}

// mayKeepPartitions reports whether the saved records of a topic, which may be nil, are from the
// partitions that it has now.
func (j *job) mayKeepPartitions(t *v1.Topic) bool {
	for _, f := range j.segments[t.GetName()] {
		if _, ok := f.findPartition(t.GetKafkaPartitions()); !ok {
			return false
		}
	}
	return t.GetKafkaPartitions() > 1
}

// disableValidation lets a new topic take records although no subject has its name.
func (j *job) disableValidation(ctx context.Context, req *v1.CreateTopicRequest) error {
	res, err := session.Call(ctx, j.session, "describe policy", j.session.Admin().DescribePolicy,
		&v1.DescribePolicyRequest{Name: cmp.Or(req.GetPolicy(), "default")})
	if err != nil {
		return err
	}
	inherited, overrides := res.GetPolicy().GetEffective(), map[string]string{}
	maps.Copy(overrides, req.GetOverrides())
	if inherited.GetValidateKeys() || overrides[override.NameValidateKeys] != "" {
		overrides[override.NameValidateKeys] = "false"
	}
	if inherited.GetValidateValues() || overrides[override.NameValidateValues] != "" {
		overrides[override.NameValidateValues] = "false"
	}
	req.Overrides = overrides
	return nil
}

// produceAnySize raises the limit of a new topic if a record needs that. The original can have had
// a higher limit, or have got the record in a compressed Kafka batch.
func (j *job) produceAnySize(ctx context.Context, topic string, r client.Record, onResult func(client.Result)) error {
	err := j.session.ProduceAsync(ctx, topic, r, onResult)
	if !errors.Is(err, client.ErrTooLarge) {
		return err
	}
	highest := map[string]string{override.NameMessageBytes: strconv.Itoa(client.MaxLargeRecordBytes)}
	_, err = session.Call(ctx, j.session, "raise the size limit", j.session.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: topic, Overrides: highest})
	if err != nil {
		return err
	}
	return j.session.ProduceAsync(ctx, topic, r, onResult)
}

// restoreRecords writes the saved records of a topic to a new one that keeps them as long.
func (j *job) restoreRecords(ctx context.Context, name string) error {
	if err := j.selectMissing(ctx, name); err != nil {
		return err
	}
	if len(j.segments[name]) == 0 {
		terminal.Say(j.std.Out, "topic %s lacks none of these records", name)
		return nil
	}
	original, err := j.findTopic(ctx, name)
	if err != nil {
		return err
	}
	selected := selection{erased: newErasures()}
	if original != nil && !j.withChangedKeys {
		if selected.changes, err = j.findChanges(ctx, name); err != nil {
			return err
		}
	}
	if original == nil && j.plan { // the plan has not created it
		original = j.topics[name]
	}
	req := requestLike(original)
	req.Name, req.DeletionProtection = name+j.suffix, false
	req.Overrides = maps.Clone(req.GetOverrides())
	delete(req.Overrides, override.NameMessageBytes) // it may have been lowered since the records were written
	if taken, err := j.findTopic(ctx, req.Name); err != nil {
		return err
	} else if taken != nil {
		return fmt.Errorf("topic %s exists: delete it to repeat this step, or pass another --suffix: %w",
			req.Name, storage.ErrConflict)
	}
	keepsPartitions := j.mayKeepPartitions(original)
	var failed atomic.Pointer[error]
	damage, err := readRecords(j.segments[name], func(from segmentFile, saved *savedRecord) error {
		if !selected.keep(saved) || j.plan {
			return nil
		}
		if selected.kept == 1 {
			if err := j.disableValidation(ctx, req); err != nil {
				return err
			}
			if err := j.createTopic(ctx, req); err != nil {
				return err
			}
		}
		r := copyRecord(&saved.Record)
		if number, _ := from.findPartition(req.KafkaPartitions); keepsPartitions {
			r.ToPartition = &number
		}
		return j.produceAnySize(ctx, req.Name, r, func(res client.Result) {
			if res.Err != nil {
				failed.CompareAndSwap(nil, &res.Err)
			}
		})
	})
	if err = errors.Join(err, j.session.Flush(ctx)); err == nil && failed.Load() != nil {
		err = *failed.Load()
	}
	if err != nil {
		return exit.Explain(j.session.Server, err)
	}
	if selected.kept > 0 && original == nil {
		j.next = append(j.next, "malachi topic create "+name)
	}
	j.reportRecords(name, req.Name, &selected)
	if damage != nil {
		return fmt.Errorf("%w: %w", exit.ErrCheck, damage)
	}
	return nil
}

// reportRecords says which records of a topic went to the topic to, and adds the next commands.
func (j *job) reportRecords(name, to string, s *selection) {
	if s.kept > 0 {
		j.report("wrote", "write", "%s of topic %s to topic %s", terminal.Count(s.kept, "record"), name, to)
		j.next = append(j.next, "malachi copy "+to+" "+name)
	}
	if s.obsolete > 0 {
		j.report("left out", "leave out", "%s of topic %s whose keys have changed since: see --with-changed-keys",
			terminal.Count(s.obsolete, "record"), name)
	}
	if s.late > 0 {
		terminal.Say(j.std.Out, "topic %s is not compacted, so the copy puts %s after later ones of the same key",
			name, terminal.Count(s.late, "record"))
	}
	commands, warnings := s.erased.advise(name)
	if s.kept > 0 && s.unmarked > 0 {
		warnings = append(warnings, fmt.Sprintf("topic %s has had %s whose markers may have expired: "+
			"erase those keys again after the copy", name, terminal.Count(s.unmarked, "later erasure")))
	}
	j.next = append(j.next, commands...)
	for _, w := range warnings {
		terminal.Say(j.std.Out, "%s", w)
	}
	if s.kept > 0 && len(commands)+len(warnings) > 0 {
		terminal.Say(j.std.Out, "topic %s can hold erased records: delete it after the copy", to)
	}
}
