package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// replicaNumbers stores this broker's replica number for each group: a common generation, which is
// the format of version 0.1.0, plus per-group overrides. It is safe for concurrent use.
type replicaNumbers struct {
	disks  machine.Disks
	dir    string
	broker storage.BrokerID

	generation uint32
	joined     bool        // the replicas joined existing groups
	joining    atomic.Bool // missing replicas may still be created

	own atomic.Pointer[map[uint64]Numbered]

	writing sync.Mutex // serializes the file writes; readers never take it
}

// Numbered is a per-group override of the generation.
type Numbered struct {
	Number  uint32
	Joining bool // it has never voted, so it may be recreated
	Founded bool // it is the initial member of a group that a split added
}

func openNumbers(disks machine.Disks, dir string, id Identity) (*replicaNumbers, error) {
	generation, joined, joining, err := openGeneration(disks, dir, id)
	if err != nil {
		return nil, err
	}
	n := &replicaNumbers{disks: disks, dir: dir, broker: id.Broker, generation: generation, joined: joined}
	n.joining.Store(joining)
	own, err := readNumbers(disks, filepath.Join(dir, numbersFile))
	n.own.Store(&own)
	return n, err
}

// FindUnusedGeneration returns a generation for a broker that has given up some Raft directories.
// It is well above their replica numbers, because their groups may have assigned later ones.
func FindUnusedGeneration(disks machine.Disks, dirs ...string) (uint32, error) {
	var highest uint32
	for _, dir := range dirs {
		n, err := openNumbers(disks, dir, Identity{}) // with no generation to adopt, it only reads
		if err != nil {
			return 0, err
		}
		highest = max(highest, n.generation)
		for _, own := range *n.own.Load() {
			highest = max(highest, own.Number)
		}
	}
	return min(highest+root.MaxGeneration, root.MaxSkippedGeneration), nil
}

// readNumbers reads lines of the form "group G number N [joining|founded]".
func readNumbers(disks machine.Disks, path string) (map[uint64]Numbered, error) {
	own := map[uint64]Numbered{}
	b, err := disks.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return own, nil
	}
	if err != nil {
		return own, fmt.Errorf("read the numbers of the raft replicas: %w", err)
	}
	for line := range strings.Lines(string(b)) {
		words := strings.Fields(line)
		joining, founded := len(words) == 5 && words[4] == "joining", len(words) == 5 && words[4] == "founded"
		if joining || founded || len(words) == 4 {
			group, gerr := strconv.ParseUint(words[1], 10, 64)
			number, nerr := strconv.ParseUint(words[3], 10, 32)
			hasKeywords := words[0] == "group" && words[2] == "number"
			if hasKeywords && gerr == nil && nerr == nil && number <= voters.MaxNumber {
				own[group] = Numbered{uint32(number), joining, founded}
				continue
			}
		}
		return own, fmt.Errorf("%s holds %.60q, want \"group G number N\": %w", path, line, storage.ErrCorrupt)
	}
	return own, nil
}

// Number returns the current replica number in a group.
func (n *replicaNumbers) Number(shard uint64) uint32 {
	if own, ok := (*n.own.Load())[shard]; ok {
		return own.Number
	}
	return n.generation
}

func (n *replicaNumbers) Replica(shard uint64) voters.Replica {
	return voters.Replica{Broker: n.broker, Number: n.Number(shard)}
}

// JoinState reports whether the replica joined an existing group, and whether it may still be
// created.
func (n *replicaNumbers) JoinState(shard uint64) (joined, joining bool) {
	if own, ok := (*n.own.Load())[shard]; ok {
		return !own.Founded, own.Joining
	}
	return n.joined, n.joining.Load()
}

// Put persists replica numbers. Call it before starting a replica, and again before the replica may
// vote, after which it must never be recreated.
func (n *replicaNumbers) Put(changed map[uint64]Numbered) error {
	return n.update(func(own map[uint64]Numbered) { maps.Copy(own, changed) })
}

func (n *replicaNumbers) update(change func(map[uint64]Numbered)) error {
	n.writing.Lock()
	defer n.writing.Unlock()
	own := maps.Clone(*n.own.Load())
	change(own)
	var text strings.Builder
	for _, group := range slices.Sorted(maps.Keys(own)) {
		fmt.Fprintf(&text, "group %d number %d", group, own[group].Number)
		if own[group].Joining {
			text.WriteString(" joining")
		} else if own[group].Founded {
			text.WriteString(" founded")
		}
		text.WriteByte('\n')
	}
	if err := replaceFile(n.disks, filepath.Join(n.dir, numbersFile), []byte(text.String())); err != nil {
		return err
	}
	n.own.Store(&own)
	return nil
}

// Complete records that all replicas of the generation exist.
func (n *replicaNumbers) Complete() error {
	n.writing.Lock()
	defer n.writing.Unlock()
	if !n.joining.Load() {
		return nil
	}
	if err := completeGeneration(n.disks, n.dir, n.generation); err != nil {
		return err
	}
	n.joining.Store(false)
	return nil
}

// Override returns the group's override of the generation, if any.
func (n *replicaNumbers) Override(shard uint64) (Numbered, bool) {
	own, ok := (*n.own.Load())[shard]
	return own, ok
}
