package root

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// MaxPolicies bounds the policies of a cluster.
const MaxPolicies = 10_000

// NamedPolicy holds a policy's explicit and effective values.
type NamedPolicy struct {
	Name     string
	Settings Settings
	Policy

	held   []heldChange // oldest first
	limits limitHistory
	// outgrownMinimum is derived: see ignoreOutgrownMinimum.
	outgrownMinimum int
}

// validateNamedPolicy returns all problems with a policy's explicit and effective values.
func (r *rules) validateNamedPolicy(p NamedPolicy) []string {
	out := r.validatePolicy(p.Policy)
	if n := p.Settings.MinReplicas; n != nil && *n == 0 {
		out = append(out, "min_replicas 0: want the quorum or more; unset, it follows the quorum")
	}
	if n := p.Settings.RecordMaxBytes; n != nil && (*n < r.minRecordMaxBytes || *n > r.maxRecordMaxBytes) {
		out = append(out, fmt.Sprintf("record_max_bytes %d: want %d (1 MiB) to %d (7936 KiB)",
			*n, r.minRecordMaxBytes, r.maxRecordMaxBytes))
	}
	return out
}

// PolicyOf returns a topic's effective policy, with its overrides. If the policy does not exist, it
// returns false and a fallback that has the default segment sizes and never expires or moves data.
func (s *State) PolicyOf(t *metadata.Topic) (Policy, bool) {
	if i, ok := s.policyIndex(t.Policy); ok {
		if t.IsStaging() {
			return s.replicateStaging(s.Policies[i].forStaging()), true
		}
		return s.Policies[i].withOverrides(t), true
	}
	p := s.Policy
	off := Policy{unresolved: true}
	p.GroupMaxIdle = off.GroupMaxIdle
	p.RetentionMaxAge = off.RetentionMaxAge
	p.RetentionMaxBytes = off.RetentionMaxBytes
	p.Tiering, p.Compaction = false, false
	p.SplitBytesPerSecond, p.SplitRecordsPerSecond = off.SplitBytesPerSecond, off.SplitRecordsPerSecond
	p.SplitForConsumers, p.MergeAfter = off.SplitForConsumers, off.MergeAfter
	p.LocalRetentionMaxAge = off.LocalRetentionMaxAge
	p.LocalRetentionMaxBytes = off.LocalRetentionMaxBytes
	p.unresolved = true
	p.applyDeclared(t.Overrides.Declared)
	return p, false
}

// SizesOf returns the limits of a topic's records. A policy that does not exist raises none.
func (s *State) SizesOf(t *metadata.Topic) override.Sizes {
	p, _ := s.NamedPolicy(t.Policy)
	return t.Overrides.Sizes(p.RecordLimit())
}

func (p *Policy) applyDeclared(d override.Declared) {
	// A record spends at most half of the lag in an open segment, which compaction cannot read.
	if lag := d.MaxCompactionLag(); lag > 0 && p.Compaction {
		p.SegmentMaxAge = min(p.SegmentMaxAge, lag/2)
	}
	p.KeyIndex = d.Bool(override.NameKeyIndex, p.KeyIndex)
	p.ValidateKeys = d.Bool(override.NameValidateKeys, p.ValidateKeys)
	p.ValidateValues = d.Bool(override.NameValidateValues, p.ValidateValues)
}

// The staging topic is trimmed by whole segments, so they are small.
const (
	StagingSegmentBytes = 64 << 20
	StagingSegmentAge   = 10 * time.Minute
)

// replicateStaging gives staging a quorum of two if any policy has replicas. Otherwise the loss of
// one disk could tear a commit to replicated topics. It never needs more brokers than that policy.
func (s *State) replicateStaging(p Policy) Policy {
	if p.Quorum() == 1 && s.highestFactor > 1 && s.Level >= storage.LevelReplicatedStaging {
		p.ReplicationFactor, p.MinReplicas, p.Acks = min(s.highestFactor, 3), 0, AcksQuorum
	}
	return p
}

// forStaging keeps the replication of p, and nothing that uploads, indexes or deletes.
func (p Policy) forStaging() Policy {
	return Policy{
		Version:           p.Version,
		ReplicationFactor: p.ReplicationFactor,
		MinReplicas:       p.MinReplicas,
		Acks:              p.Acks,
		SpreadBy:          p.SpreadBy,
		MinDomains:        p.MinDomains,
		Placement:         p.Placement,
		MaxRanges:         p.MaxRanges,
		SegmentMaxBytes: min(
			p.SegmentMaxBytes,
			StagingSegmentBytes,
		),
		SegmentMaxAge: min(p.SegmentMaxAge, StagingSegmentAge),
	}
}

func (p Policy) withOverrides(t *metadata.Topic) Policy {
	if !t.Overrides.IsZero() {
		own := t.Overrides.Apply(p.Tiers(), t.Partitions.Count, p.SegmentMaxBytes)
		p.RetentionMaxAge, p.RetentionMaxBytes, p.Compaction = own.RetentionAge, own.RetentionBytes, own.Compaction
		// A mirror's consumers have yet to move here, and must still find its tombstones. Its
		// override, which is its source's value, can therefore only keep them longer.
		if t.IsMirror() {
			own.TombstoneRetention = retainrules.Wider(own.TombstoneRetention, p.TombstoneRetention)
		}
		p.TombstoneRetention = own.TombstoneRetention
		p.setsTombstones = p.setsTombstones || (t.Overrides.OwnTombstones && p.Compaction)
		p.applyDeclared(t.Overrides.Declared)
	}
	return p
}

// Guarantees returns what a topic's declared settings are compared with.
func (p Policy) Guarantees() override.Guarantees {
	return override.Guarantees{
		Replicas: p.ReplicationFactor, Quorum: p.Quorum(), Tombstones: p.TombstoneRetention,
		UploadDelay: p.TieringDelay,
	}
}

// NamedPolicy looks up a policy by name; "" means "default".
func (s *State) NamedPolicy(name string) (NamedPolicy, bool) {
	i, ok := s.policyIndex(name)
	if !ok {
		return NamedPolicy{}, false
	}
	return s.Policies[i], true
}

// Origin returns the source of a setting's effective value: "compaction" for an implied limit,
// or else "policy", "default" or "built in".
func (s *State) Origin(p NamedPolicy, setting string) string {
	def, _ := s.NamedPolicy(DefaultPolicy)
	switch {
	case p.Settings.Implied.has(setting):
		return "compaction"
	case p.Settings.Sets(setting):
		return "policy"
	case def.Settings.Sets(setting):
		return "default"
	}
	return "built in"
}

func (s *State) policyIndex(name string) (int, bool) {
	if name == "" {
		name = DefaultPolicy
	}
	return slices.BinarySearchFunc(s.Policies, name, func(p NamedPolicy, name string) int {
		return strings.Compare(p.Name, name)
	})
}

// withPolicies returns the state with these policies. It recomputes their effective values in all.
func (s *State) withPolicies(all []NamedPolicy, version uint64) *State {
	next := *s
	next.Policies, next.PolicyVersion, next.highestFactor = all, version, 0
	def, base := s.builtIn(), Settings{}
	if i, ok := next.policyIndex(DefaultPolicy); ok {
		base = all[i].Settings
		def = base.applyTo(def)
	}
	for i := range all {
		version := all[i].Version
		all[i].Policy = all[i].Settings.applyTo(def)
		all[i].Version = version
		own := &all[i].Settings
		inheritsFactor := s.builtInFactor != 0 && cmp.Or(own.ReplicationFactor, base.ReplicationFactor) == nil
		all[i].ignoreOutgrownMinimum(inheritsFactor)
		all[i].setsTombstones = cmp.Or(own.TombstoneRetention, base.TombstoneRetention) != nil
		next.highestFactor = max(next.highestFactor, all[i].ReplicationFactor)
		if all[i].Name == DefaultPolicy {
			next.Policy = all[i].Policy
		}
	}
	return &next
}

// requirements describes the brokers that a policy requires to open a segment.
type requirements struct {
	brokers, domains int
	attribute        string
}

func (p Policy) requirements() requirements {
	n := requirements{brokers: p.EffectiveMinReplicas()}
	if p.Placement == PlacementHard {
		n.domains, n.attribute = p.MinDomains, p.SpreadBy
	}
	return n
}

// checkEnoughBrokers returns why the active brokers, excluding one, cannot satisfy a policy, or "".
func (s *State) checkEnoughBrokers(p Policy, except storage.BrokerID) string {
	need := p.requirements()
	n := 0
	domains := map[string]bool{}
	for _, b := range s.Brokers {
		if b.State == BrokerActive && b.Boot > 0 && b.ID != except {
			n++
			if v := b.Attributes[need.attribute]; v != "" {
				domains[v] = true
			}
		}
	}
	switch {
	case n < need.brokers:
		return fmt.Sprintf("no segment could be opened: the policy needs %d active brokers (replication_factor %d, "+
			"quorum %d, min_replicas %d), there would be %d",
			need.brokers, p.ReplicationFactor, p.Quorum(), need.brokers, n)
	case len(domains) < need.domains:
		return fmt.Sprintf("no segment could be opened: placement hard needs active brokers with %d values of "+
			"attribute %q, there would be %d",
			need.domains, need.attribute, len(domains))
	}
	return ""
}

// prefixPolicy prefixes a message with the policy's name, unless it is the policy being changed.
func prefixPolicy(changed, name, what string) string {
	if name == changed {
		return what
	}
	return "policy " + name + ": " + what
}

// checkPoliciesWithout describes the policies that cannot be satisfied without a broker.
func (s *State) checkPoliciesWithout(id storage.BrokerID) string {
	var out []string
	for _, p := range s.Policies {
		if why := s.checkEnoughBrokers(p.Policy, id); why != "" {
			out = append(out, prefixPolicy(DefaultPolicy, p.Name, why))
		}
	}
	return strings.Join(out, "; ")
}

// validateChangedPolicies validates every policy whose effective values differ in next. A new
// policy may require as many brokers as "default", even before all initial brokers have joined.
func (s *State) validateChangedPolicies(next *State, changed string) (Outcome, string) {
	var faults, shortages []string
	for _, p := range next.Policies {
		i, exists := s.policyIndex(p.Name)
		if s.isOutgrownMinimumNew(p) {
			p.MinReplicas = p.outgrownMinimum // so that it is refused
		} else if exists && s.Policies[i].Policy == p.Policy {
			continue
		}
		for _, f := range next.rules().validateNamedPolicy(p) {
			faults = append(faults, prefixPolicy(changed, p.Name, f))
		}
		if !exists {
			i, exists = s.policyIndex(DefaultPolicy)
		}
		if !exists || s.Policies[i].requirements() != p.requirements() {
			if why := s.checkEnoughBrokers(p.Policy, 0); why != "" {
				shortages = append(shortages, prefixPolicy(changed, p.Name, why))
			}
		}
	}
	switch {
	case len(faults) > 0:
		return OutcomeInvalid, strings.Join(faults, "; ")
	case len(shortages) > 0:
		return OutcomeConflict, strings.Join(shortages, "; ")
	}
	return OutcomeOK, ""
}

// checkPolicyChange runs the checks shared by UpdatePolicy and DeletePolicy. It returns false if
// the command should be applied.
func (s *State) checkPolicyChange(n metadata.Nonce, expect uint64) (Result, bool) {
	switch {
	case n.IsZero():
		return Result{Outcome: OutcomeInvalid, Detail: "a change of the policy without a nonce"}, true
	case slices.Contains(s.policyNonces, n):
		return Result{Outcome: OutcomeOK, Already: true}, true
	case s.PolicyVersion != expect:
		return Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("the policy is at version %d", s.PolicyVersion),
		}, true
	}
	return Result{}, false
}

// withPolicyChange returns the state after a policy change.
func (s *State) withPolicyChange(all []NamedPolicy, n metadata.Nonce) *State {
	next := s.withPolicies(all, s.PolicyVersion+1)
	next.policyNonces = append(slices.Clone(s.policyNonces), n)
	next.policyNonces = next.policyNonces[max(0, len(next.policyNonces)-s.rules().rememberedChanges):]
	return next
}

// UpdatePolicy creates or updates a policy if PolicyVersion is ExpectVersion. A retry with the same
// nonce succeeds. It is rejected if any policy would become invalid or unsatisfiable.
type UpdatePolicy struct {
	Name          string // empty: "default"
	Create        bool   // if set, the policy must not exist; otherwise it must
	Nonce         metadata.Nonce
	ExpectVersion uint64
	Change        Settings
	Unset         []string // settings that revert to their inherited values
	// Time, if not 0, starts the hold of the change. Confirmed instead ends the holds of the
	// settings that the update names.
	Time      storage.Time
	Confirmed bool
	// HoldsAll holds the change for topics without deletion protection too.
	HoldsAll bool
}

func (c *UpdatePolicy) requiredLevel() storage.Level {
	level := max(storage.FloorLevel, storage.LevelIf(c.HoldsAll, storage.LevelUnprotectedHolds))
	for _, f := range settings {
		if f.has(&c.Change) || slices.Contains(c.Unset, f.name) {
			level = max(level, f.since)
		}
	}
	return level
}

func (c *UpdatePolicy) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_UpdatePolicy{UpdatePolicy: policyUpdateToProto(c)}
}

func policyUpdateToProto(c *UpdatePolicy) *intrav1.UpdatePolicy {
	p := &intrav1.UpdatePolicy{
		Nonce: nonceToProto(c.Nonce, false), ExpectVersion: c.ExpectVersion, Name: c.Name, Create: c.Create,
		Unset: c.Unset, Time: int64(c.Time), Confirmed: c.Confirmed, HoldsAll: c.HoldsAll,
		ImpliesMaxAge: c.Change.Implied[retainrules.ByAge], ImpliesMaxBytes: c.Change.Implied[retainrules.BySize],
	}
	for f := range c.Change.CopyTo(p) {
		switch v := f.Setting.(type) {
		case **int:
			*f.Proto.(**uint32) = optionalUint32(*v)
		case **time.Duration:
			*f.Proto.(**int64) = (*int64)(*v)
		case **Acks:
			*f.Proto.(*intrav1.PolicyAcks) = intrav1.PolicyAcks(enumToProto(*v))
		case **Placement:
			*f.Proto.(*intrav1.PolicyPlacement) = intrav1.PolicyPlacement(enumToProto(*v))
		case **tiering.Limit[time.Duration]:
			*f.Proto.(**intrav1.PolicyBound) = boundToProto(*v)
		case **tiering.Limit[uint64]:
			*f.Proto.(**intrav1.PolicyBound) = boundToProto(*v)
		}
	}
	return p
}

func (d *decoder) decodeUpdatePolicy(p *intrav1.UpdatePolicy) *UpdatePolicy {
	c := &UpdatePolicy{
		Nonce: d.optionalNonce(p.Nonce), ExpectVersion: p.ExpectVersion, Name: p.Name, Create: p.Create, Unset: p.Unset,
		Time: storage.Time(p.Time), Confirmed: p.Confirmed, HoldsAll: p.HoldsAll,
	}
	c.Change.Implied = Implied{retainrules.ByAge: p.ImpliesMaxAge, retainrules.BySize: p.ImpliesMaxBytes}
	for f := range c.Change.CopyFrom(p) {
		switch v := f.Setting.(type) {
		case **int:
			*v = optionalInt(*f.Proto.(**uint32))
		case **time.Duration:
			*v = (*time.Duration)(*f.Proto.(**int64))
		case **Acks:
			*v = enumFromProto(d, int32(*f.Proto.(*intrav1.PolicyAcks)), AcksAll)
		case **Placement:
			*v = enumFromProto(d, int32(*f.Proto.(*intrav1.PolicyPlacement)), PlacementHard)
		case **tiering.Limit[time.Duration]:
			*v = boundFromProto[time.Duration](*f.Proto.(**intrav1.PolicyBound))
		case **tiering.Limit[uint64]:
			*v = boundFromProto[uint64](*f.Proto.(**intrav1.PolicyBound))
		}
	}
	return c
}

func (c *UpdatePolicy) apply(s *State) (*State, Result) {
	if r, done := s.checkPolicyChange(c.Nonce, c.ExpectVersion); done {
		return s, r
	}
	name := c.Name
	if name == "" {
		name = DefaultPolicy
	}
	if err := metadata.ValidPolicyNameAt(s.Level, name); err != nil {
		return s, Result{Outcome: OutcomeInvalid, Detail: err.Error()}
	}
	for _, u := range c.Unset {
		if i := settingIndex(u); i < 0 || settings[i].since > max(s.Level, storage.FirstLevel) {
			return s, Result{Outcome: OutcomeInvalid, Detail: fmt.Sprintf("unknown setting %.40q", u)}
		}
	}
	all := slices.Clone(s.Policies)
	i, exists := s.policyIndex(name)
	switch {
	case exists && c.Create:
		return s, Result{Outcome: OutcomeConflict, Detail: "policy " + name + " already exists"}
	case !exists && !c.Create:
		return s, Result{Outcome: OutcomeUnknownPolicy, Detail: "there is no policy " + name}
	case len(all) >= s.rules().maxPolicies && c.Create:
		return s, Result{
			Outcome: OutcomeLimit, Detail: fmt.Sprintf("there are %d policies, which is the limit", len(all)),
		}
	case !exists:
		all = slices.Insert(all, i, NamedPolicy{Name: name})
	}
	held, ok := s.rules().heldAfter(all[i], c, s.PolicyVersion+1)
	if !ok {
		return s, Result{Outcome: OutcomeInvalid, Detail: "the cluster's feature level cannot hold a change"}
	}
	all[i].held = held
	all[i].Settings = all[i].Settings.Change(c.Change, c.Unset)
	all[i].Version = s.PolicyVersion + 1
	next := s.withPolicyChange(all, c.Nonce)
	if o, detail := s.validateChangedPolicies(next, name); o != OutcomeOK {
		return s, Result{Outcome: o, Detail: detail}
	}
	s.recordLimitChanges(next, name, c)
	return next, Result{Outcome: OutcomeOK}
}

// DeletePolicy deletes a policy if PolicyVersion is ExpectVersion. A retry with the same nonce
// succeeds. It does not check whether topics use the policy.
type DeletePolicy struct {
	Name          string
	Nonce         metadata.Nonce
	ExpectVersion uint64
}

func (c *DeletePolicy) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_DeletePolicy{DeletePolicy: &intrav1.DeletePolicy{
		Name:          c.Name,
		Nonce:         nonceToProto(c.Nonce, false),
		ExpectVersion: c.ExpectVersion,
	}}
}

func (d *decoder) decodeDeletePolicy(p *intrav1.DeletePolicy) *DeletePolicy {
	return &DeletePolicy{Name: p.Name, Nonce: d.optionalNonce(p.Nonce), ExpectVersion: p.ExpectVersion}
}

func (c *DeletePolicy) apply(s *State) (*State, Result) {
	if r, done := s.checkPolicyChange(c.Nonce, c.ExpectVersion); done {
		return s, r
	}
	i, exists := s.policyIndex(c.Name)
	switch {
	case !exists:
		return s, Result{Outcome: OutcomeUnknownPolicy, Detail: fmt.Sprintf("there is no policy %.250q", c.Name)}
	case s.Policies[i].Name == DefaultPolicy:
		return s, Result{Outcome: OutcomeConflict, Detail: "the policy default always exists"}
	}
	return s.withPolicyChange(slices.Delete(slices.Clone(s.Policies), i, i+1), c.Nonce), Result{Outcome: OutcomeOK}
}
