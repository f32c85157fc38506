//go:build linux

package drill

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/drill/volatile"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// volume is a real file system on a disk whose power can be cut.
type volume struct {
	*volatile.Disk
	t            *testing.T
	image, point string
	device       string // the loop device, while it is attached
}

// runProgram returns the output of a program, which is also part of its error.
func runProgram(args ...string) (string, error) {
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out)), err
}

func (v *volume) run(args ...string) string {
	v.t.Helper()
	out, err := runProgram(args...)
	if err != nil {
		v.t.Fatal(err)
	}
	return out
}

func newVolume(t *testing.T, fileSystem string) *volume {
	v := &volume{Disk: volatile.NewDisk(1 << 30), t: t, point: t.TempDir()}
	if _, err := exec.LookPath("mkfs." + fileSystem); err != nil {
		skipUnsupported(t, "create a file system", err)
	}
	image, unmount, err := v.Serve(t.TempDir())
	if err != nil {
		skipUnsupported(t, "mount a FUSE file system", err)
	}
	t.Cleanup(func() {
		if v.device != "" {
			v.detach()
		}
		if err := unmount(); err != nil {
			t.Error(err)
		}
	})
	v.image = image
	v.attach()
	v.run("mkfs."+fileSystem, "-q", v.device)
	v.run("mount", v.device, v.point)
	return v
}

func (v *volume) attach() {
	device, err := runProgram("losetup", "--find", "--show", v.image)
	if err != nil {
		skipUnsupported(v.t, "attach a loop device", err)
	}
	v.device = device
}

// detach makes the kernel forget everything that it has cached of the disk.
func (v *volume) detach() {
	_, err := runProgram("umount", v.point)
	_, detachErr := runProgram("losetup", "--detach", v.device)
	v.device = ""
	if err := errors.Join(err, detachErr); err != nil {
		v.t.Fatal(err)
	}
	// A file system that is still alive would write its outdated cache once the power returns.
	testwait.Until(v.t, "the loop device is released", func() bool {
		return v.run("losetup", "--associated", v.image) == ""
	})
}

// runInMountNamespace builds a broker, and repeats the test in a child process with private mounts.
// There it returns the broker. Any namespace that another program creates would otherwise inherit
// the test's file systems, and keep them alive through a power cut.
func runInMountNamespace(t *testing.T, build func() string) (binary string, isChild bool) {
	const variable = "TEST_MALACHI_ISOLATED_BROKER"
	if binary := os.Getenv(variable); binary != "" {
		return binary, true
	}
	if _, err := runProgram("unshare", "--mount", "true"); err != nil {
		skipUnsupported(t, "create a mount namespace", err)
	}
	out, err := runProgram("unshare", "--mount", "env", variable+"="+build(), os.Args[0],
		"-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=25m", "-broker="+testhost.Binary(t))
	if err != nil {
		t.Fatal(err)
	}
	t.Log(out)
	if strings.Contains(out, "--- SKIP") {
		t.SkipNow()
	}
	return "", false
}

// powerDrill is a cluster in which every broker has a volume.
type powerDrill struct {
	*cluster
	volumes []*volume
	load    *mixedLoad
	rng     *rand.Rand
	bucket  string
	// The control of the drill itself: a cut that loses nothing proves nothing.
	lostSectors, lostFiles int
}

func newPowerDrill(t *testing.T, binary, fileSystem string, brokers int) *powerDrill {
	d := &powerDrill{rng: rand.New(rand.NewPCG(1, uint64(brokers))), bucket: t.TempDir()}
	for range brokers { // first, so that they are unmounted after the brokers have exited
		d.volumes = append(d.volumes, newVolume(t, fileSystem))
	}
	d.cluster = newCluster(t, brokers)
	d.ForbidErrors("") // a broker can notice the dead disk before it is killed
	for i, b := range d.nodes {
		b.Binary = binary
		b.Wrap = []string{"env", sizes.Variable + "=metadata.snapshot-entries=20"}
		b.Data = filepath.Join(d.volumes[i].point, "data")
		b.Bucket = "dir:" + d.bucket
		b.Kafka = testport.Reserve(t, 1)[0]
		b.SegmentMaxBytes = 4 << 20
	}
	d.Start()
	d.load = newMixedLoad(d.cluster)
	return d
}

// cut cuts the power of all brokers in the middle of a write, and mounts their volumes again.
func (d *powerDrill) cut(loss volatile.Loss) {
	marker := fmt.Sprint("unsynced-", d.rng.Uint64())
	for _, v := range d.volumes {
		v.run("sh", "-c", `echo content >"$0"`, filepath.Join(v.point, marker))
	}
	testwait.Until(d.t, "a disk has unflushed writes", d.volumes[d.rng.IntN(len(d.volumes))].PowerOffIfDirty)
	for _, v := range d.volumes {
		v.PowerOff()
	}
	for _, b := range d.nodes {
		b.Process.Kill()
		b.Wait()
	}
	for _, v := range d.volumes {
		v.detach()
		d.lostSectors += v.PowerOn(loss, d.rng)
		v.attach()
		v.run("mount", v.device, v.point)
		if content, _ := runProgram("cat", filepath.Join(v.point, marker)); content != "content" {
			d.lostFiles++
		}
	}
}

func (d *powerDrill) verifyFiles() (err error) {
	for _, b := range d.nodes {
		_, damage := runProgram(d.binary, "segment", "verify", "--data", b.Data)
		err = errors.Join(err, damage)
	}
	return err
}

func (d *powerDrill) hasFiles(dir, pattern string) bool {
	found, _ := runProgram("find", dir, "-ignore_readdir_race", "-name", pattern, "-printf", "found")
	return strings.Contains(found, "found")
}

// After each power cut, the files verify, the brokers start, and no acknowledged record is missing.
func TestPowerCuts(t *testing.T) {
	inv.Covers(t, "INV-D1", "INV-N1")
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	binary, isChild := runInMountNamespace(t, func() string { return testhost.Binary(t) })
	if !isChild {
		return
	}
	cuts := 3
	if longDrills() {
		cuts = 15
	}
	for _, fileSystem := range []string{"ext4", "xfs"} {
		for _, brokers := range []int{1, 3} { // with one broker, no replica can hide a loss
			t.Run(fmt.Sprintf("%s/brokers=%d", fileSystem, brokers), func(t *testing.T) {
				newPowerDrill(t, binary, fileSystem, brokers).runCuts(cuts)
			})
		}
	}
}

func (d *powerDrill) runCuts(cuts int) {
	t := d.t
	losses := []volatile.Loss{volatile.LoseAll, volatile.LoseWrites, volatile.LoseSectors}
	for i := range cuts {
		stop := d.load.start()
		testwait.Until(t, "there are Raft snapshots and uploaded segments", func() bool {
			return d.hasFiles(d.nodes[0].Data, "*.gbsnap") && d.hasFiles(d.bucket, "*.seg")
		})
		d.cut(losses[i%len(losses)])
		stop()
		if err := d.verifyFiles(); err != nil {
			t.Fatalf("after cut %d: %v", i, err)
		}
		d.Start()
		d.load.verify()
	}
	t.Logf("%d cuts lost %d sectors and %d of %d unsynced files, and none of %d acknowledged records",
		cuts, d.lostSectors, d.lostFiles, cuts*len(d.nodes), d.load.countAcked())
	if d.lostSectors == 0 || d.lostFiles == 0 {
		t.Error(errNoFault)
	}
}

// The drill's other control: it must expose a broker that acknowledges without an fsync.
func TestPowerCutsExposeAMissingFsync(t *testing.T) {
	inv.Covers(t, "INV-H1")
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	binary, isChild := runInMountNamespace(t, func() string { return buildWithoutFsync(t) })
	if !isChild {
		return
	}
	for _, fileSystem := range []string{"ext4", "xfs"} {
		t.Run(fileSystem, func(t *testing.T) {
			d := newPowerDrill(t, binary, fileSystem, 1)
			for range 10 { // a seal or a checkpoint can fsync the file just before a cut
				stop := d.load.start()
				d.cut(volatile.LoseAll)
				stop()
				if err := d.verifyFiles(); err != nil && strings.Contains(err.Error(), ".seg is damaged") {
					return
				}
				d.Start()
			}
			t.Error("no power cut has damaged a segment")
		})
	}
}

// buildWithoutFsync builds a broker that does not fsync the large appends that it places directly
// in segment files.
func buildWithoutFsync(t *testing.T) string {
	source, err := filepath.Abs("../../storage/rangelog/place.go")
	if err != nil {
		t.Fatal(err)
	}
	code, err := os.ReadFile(source)
	const fsync = "return f.Sync()"
	if err != nil || strings.Count(string(code), fsync) != 1 {
		t.Fatalf("%s must contain %q once: %v", source, fsync, err)
	}
	changed, overlay := filepath.Join(t.TempDir(), "place.go"), filepath.Join(t.TempDir(), "overlay.json")
	replacements, err := json.Marshal(map[string]any{"Replace": map[string]string{source: changed}})
	err = errors.Join(err, os.WriteFile(overlay, replacements, 0o600),
		os.WriteFile(changed, []byte(strings.Replace(string(code), fsync, "return nil", 1)), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	return testhost.Build(t, "power-cuts-without-fsync", "", "-overlay="+overlay)
}
