package scenarios

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// brokerFile is a file in one of a broker's two directories.
type brokerFile struct {
	isRaft bool
	name   string
}

func (file brokerFile) on(b *world.Broker) vfs.FS {
	if file.isRaft {
		return b.Raft.FS()
	}
	return b.Data.FS()
}

// brokerFiles has the content of each file, without the zeros at its end, and its size.
type brokerFiles map[brokerFile]fileContent

type fileContent struct {
	used []byte
	size int64
}

func (f *fixture) readBrokerFiles(b *world.Broker) brokerFiles {
	all := brokerFiles{}
	for dir, disk := range map[string]*world.Disk{b.Config.Data: b.Data, b.Config.RaftDir: b.Raft} {
		for name, data := range disk.Files() {
			file := brokerFile{disk == b.Raft, strings.TrimPrefix(name, dir+"/")}
			if entry, err := disk.FS().Stat(file.name); err == nil { // a running broker can have removed it
				all[file] = fileContent{bytes.TrimRight(data, "\x00"), entry.Size}
			}
		}
	}
	return all
}

// fileDamage replaces the content of a file. If content is nil, it removes the file.
type fileDamage struct {
	brokerFile
	kind    string
	content *fileContent
}

func (d fileDamage) String() string {
	return fmt.Sprintf("%s (Raft: %t): %s", d.name, d.isRaft, d.kind)
}

func (d fileDamage) apply(b *world.Broker) error {
	files := d.on(b)
	if d.content == nil {
		return errors.Join(files.Remove(d.name), files.SyncDir(path.Dir(d.name)))
	}
	return vfs.Replace(files, d.name, func(f vfs.File) error {
		_, err := f.WriteAt(d.content.used, 0)
		return errors.Join(err, f.Truncate(d.content.size))
	})
}

// listDamage returns the ways to damage each file. It knows no file by name, so that a new kind of
// file is tested too.
func (f *fixture) listDamage(now brokerFiles, older []brokerFiles) (all []fileDamage) {
	byName := func(a, b brokerFile) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) }
	for _, file := range slices.SortedFunc(maps.Keys(now), byName) {
		c := now[file]
		all = append(all, fileDamage{file, "removed", nil})
		if c.size > 0 {
			all = append(all, fileDamage{file, "emptied", &fileContent{}})
		}
		if n := len(c.used); n > 0 {
			cut := f.rng.IntN(n)
			all = append(all, fileDamage{file, fmt.Sprint("cut at ", cut), &fileContent{c.used[:cut], int64(cut)}})
			for _, at := range []int{f.rng.IntN(n), max(0, n-2)} {
				flipped := slices.Clone(c.used)
				flipped[at] ^= 1 << f.rng.IntN(8)
				all = append(all, fileDamage{file, fmt.Sprint("flipped at ", at), &fileContent{flipped, c.size}})
			}
		}
		for i, files := range older {
			if was, existed := files[file]; existed && !bytes.Equal(was.used, c.used) {
				all = append(all, fileDamage{file, fmt.Sprint("older copy ", i), &was})
			}
		}
	}
	return all
}

// damageTrial is a stopped cluster to which each damage is applied afresh.
type damageTrial struct {
	*fixture
	victim          *world.Broker
	intact, lagging *world.Broker // nil if the victim is the only broker
	ledgers         []*ledger
	older           []brokerFiles
	outcomes        map[string]int
}

// addTopic writes sealed and open segments, and copies the victim's files before the last records.
func (d *damageTrial) addTopic(name string) {
	l := d.newLedger(name, 1, "")
	l.writeRounds(3)
	call(d.fixture, d.admin().RollTopic, &v1.RollTopicRequest{Topic: name})
	l.writeRounds(3)
	d.Sleep(3 * time.Second) // the records reach the segment files
	d.older = append(d.older, d.readBrokerFiles(d.victim))
	l.writeRounds(3)
	d.ledgers = append(d.ledgers, l)
}

// newDamageTrial gives the victim Raft snapshots, tables and log entries. The lagging broker misses
// the last topics, so it would accept a history without them.
func newDamageTrial(f *fixture) *damageTrial {
	brokers := f.Brokers()
	d := &damageTrial{fixture: f, victim: brokers[len(brokers)/2], outcomes: map[string]int{}}
	for i := range 12 {
		f.createPolicy(fmt.Sprint("p", i), &v1.PolicySettings{})
	}
	d.addTopic("first")
	d.victim.Stop()
	f.start(d.victim) // a start moves the Raft log into a table
	if len(brokers) > 1 {
		d.intact, d.lagging = brokers[0], brokers[2]
		d.lagging.Stop()
	}
	d.addTopic("second")
	d.addTopic("third")
	d.victim.Stop()
	if d.intact != nil {
		d.intact.Stop()
	}
	return d
}

// startVictim returns the error with which the victim exits, or nil once it is ready.
func (d *damageTrial) startVictim() error {
	awaitExit := d.victim.StartToFail()
	d.until(
		"the damaged broker exits or is ready",
		func() bool { return !d.victim.IsRunning() || d.victim.Ready() == nil },
	)
	if d.victim.IsRunning() {
		d.Sleep(10 * time.Second) // it can seal segments, and extend the Raft logs
	}
	if d.victim.IsRunning() {
		return nil
	}
	return awaitExit()
}

// try applies a damage, and returns the outcome.
func (d *damageTrial) try(damage fileDamage) string {
	d.must(damage.apply(d.victim))
	verified := d.victim.Verify(d.ctx)
	if d.lagging != nil {
		d.lagging.Start()
	}
	refusal := d.startVictim()
	d.checkVerdicts(damage, verified, refusal)
	d.recovered = false
	outcome := "complete"
	switch {
	case d.intact != nil:
		d.start(d.intact)
		if refusal != nil {
			outcome = "refused"
		}
	case refusal != nil && damage.isRaft:
		d.must(d.victim.Recover(d.ctx, "--yes").Err())
		d.start(d.victim)
		d.recovered, outcome = true, "recovered"
	case refusal != nil:
		return "refused"
	}
	sdk := d.newClient(d.Running()...)
	defer func() { _ = sdk.Close(d.ctx) }()
	for _, l := range d.ledgers {
		// The only replica of some records can be damaged. Their consumers must then get an error.
		if d.intact == nil && !damage.isRaft {
			_, _, err := consume(d.within(time.Minute), sdk, l.topic, client.Earliest())
			if err != nil && classify(err) != notFound && strings.Contains(damage.name, d.uidOf(l)) {
				outcome = "reported"
				continue
			}
		}
		if err := l.verify(d.within(world.Patience), sdk); err != nil {
			d.t.Errorf("%v: got %v, want no error", damage, err)
		}
	}
	return outcome
}

func (d *damageTrial) uidOf(l *ledger) string {
	return call(d.fixture, d.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: l.topic}).GetTopic().GetUid()
}

// checkVerdicts requires a refusal with exit code 78, and that `segment verify` has predicted it.
func (d *damageTrial) checkVerdicts(damage fileDamage, verified world.Result, refusal error) {
	if refusal != nil && !errors.Is(refusal, storage.ErrDataDirRefused) && !errors.Is(refusal, storage.ErrCorrupt) {
		d.t.Errorf("%v: the broker exits with an unclear error: %v", damage, refusal)
	}
	if damage.isRaft && refusal != nil && (!raft.IsLost(refusal) || !strings.Contains(refusal.Error(), "`malachi ")) {
		d.t.Errorf("%v: the refusal names no remedy: %v", damage, refusal)
	}
	isJournal := path.Ext(damage.name) == ".wal"
	if isJournal && errors.Is(refusal, storage.ErrCorrupt) && !strings.Contains(refusal.Error(), "cluster salvage") {
		d.t.Errorf("%v: the refusal does not name the salvage: %v", damage, refusal)
	}
	// Only the cluster knows that an intact marker is outdated.
	isLocal := refusal != nil && !strings.Contains(refusal.Error(), "clone_or_rollback")
	isMissed := isLocal && verified.ExitCode == 0
	isFalseAlarm := damage.isRaft && refusal == nil && verified.ExitCode != 0
	if isMissed || isFalseAlarm {
		d.t.Errorf("%v: segment verify gives %v, but a start gives %v", damage, verified.Err(), refusal)
	}
}

// damageFiles tries every damage that selects accepts, and returns the number of each outcome.
func damageFiles(f *fixture, selects func(fileDamage) bool) map[string]int {
	f.expectedErrors = []string{""} // brokers log the damage in many ways
	d := newDamageTrial(f)
	f.must(d.victim.Verify(f.ctx).Err())
	var images []func()
	for _, b := range f.Brokers() {
		images = append(images, b.Data.SaveImage(), b.Raft.SaveImage())
	}
	for _, damage := range f.listDamage(f.readBrokerFiles(d.victim), d.older) {
		if !selects(damage) {
			continue
		}
		f.t.Log(damage)
		outcome := d.try(damage)
		d.outcomes[outcome]++
		d.outcomes[outcome+" "+path.Ext(damage.name)]++
		f.Kill(f.Brokers()...)
		for _, restore := range images {
			restore()
		}
	}
	f.t.Log(d.outcomes)
	return d.outcomes
}

// runDamageTrials runs damageFiles with one broker and with three. The broker must detect damage to
// the files with the given extensions.
func runDamageTrials(t *testing.T, selects func(fileDamage) bool, extensions ...string) {
	t.Setenv(sizes.Variable, "metadata.snapshot-entries=10")
	for _, c := range []struct {
		brokers int
		outcome string
	}{{1, "recovered"}, {3, "refused"}} {
		t.Run(fmt.Sprint("brokers=", c.brokers), func(t *testing.T) {
			simulate(t, setup{brokers: c.brokers}, func(f *fixture) {
				outcomes := damageFiles(f, selects)
				for _, extension := range extensions {
					if outcomes[c.outcome+" "+extension] == 0 {
						f.t.Errorf("no damaged %s file was %s", extension, c.outcome)
					}
				}
			})
		})
	}
}

// Whichever file of a cleanly stopped broker is damaged, the result is complete data or an error.
func TestDamageToEveryFile(t *testing.T) {
	skipIfShort(t)
	inv.Covers(t, "INV-N1")
	runDamageTrials(t, func(fileDamage) bool { return true }, ".log", ".sst", ".gbsnap")
}

// An older copy of a write-ahead file has valid checksums, and looks like the result of a crash.
func TestOlderWriteAheadFileIsRefused(t *testing.T) {
	inv.Covers(t, "INV-N1")
	runDamageTrials(t, func(d fileDamage) bool {
		return d.kind == "older copy 1" && slices.Contains([]string{".log", ".wal"}, path.Ext(d.name))
	}, ".log")
}
