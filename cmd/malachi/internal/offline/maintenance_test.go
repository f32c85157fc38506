package offline

import (
	"archive/tar"
	"context"
	"io"
	"os"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/host/machine"
)

// runMaintenance runs a subcommand, checks its exit code, and returns its output.
func runMaintenance(ctx context.Context, t *testing.T, line string, want int) string {
	t.Helper()
	var out strings.Builder
	cmd := NewMaintenance(terminal.Streams{Out: &out, Err: io.Discard})
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	cmd.SetArgs(strings.Fields(line))
	if err := cmd.ExecuteContext(ctx); exit.Code(err) != want {
		t.Errorf("%s: %v, want exit code %d", line, err, want)
	}
	return out.String()
}

// enterVolume changes to a new directory with these files, each of which contains its name.
func enterVolume(t *testing.T, names ...string) {
	t.Helper()
	t.Chdir(t.TempDir())
	files := fstest.MapFS{}
	for _, name := range names {
		files[name] = &fstest.MapFile{Data: []byte(name)}
	}
	if err := os.CopyFS(".", files); err != nil {
		t.Fatal(err)
	}
}

func holdLock(t *testing.T, path string) (release func()) {
	t.Helper()
	lock, err := machine.OSDisks{}.Lock(path)
	if err != nil {
		t.Fatal(err)
	}
	return func() { _ = lock.Close() }
}

func TestMaintenanceMovesOnlyUnusedDirectories(t *testing.T) {
	enterVolume(t, "data/broker/segments/a", "groups/a")
	release := holdLock(t, "data/broker/LOCK")
	defer holdLock(t, "groups/LOCK.malachi")()
	for _, dir := range []string{"data", "data/broker", "data/broker/segments", "groups"} {
		runMaintenance(t.Context(), t, "move "+dir+" moved", exit.DataDir)
	}
	release()
	runMaintenance(t.Context(), t, "move data/broker groups", exit.Conflict)
	runMaintenance(t.Context(), t, "move missing moved", exit.NotFound)
	runMaintenance(t.Context(), t, "move data/broker/ moved/", exit.OK)
	if _, err := os.Stat("moved/segments/a"); err != nil {
		t.Error(err)
	}
}

func TestMaintenanceDeletesOnlyLeftovers(t *testing.T) {
	const backup = "broker/raft.before-recover-20270101T000000"
	enterVolume(t, "broker/segments/a", "broker/salvage/a", backup+"/a", "old.lost/LOCK", "used.lost/a")
	defer holdLock(t, "broker/LOCK")()
	defer holdLock(t, "used.lost/LOCK")()
	if err := os.Symlink("broker/segments", "link.lost"); err != nil {
		t.Fatal(err)
	}
	runMaintenance(t.Context(), t, "delete old.lost", exit.WrongUsage)
	for dir, want := range map[string]int{
		"broker": exit.WrongUsage, "broker/segments": exit.WrongUsage, "link.lost/": exit.WrongUsage,
		"used.lost": exit.DataDir, "broker/salvage/": exit.OK, backup: exit.OK, "old.lost": exit.OK,
	} {
		runMaintenance(t.Context(), t, "delete --yes "+dir, want)
		if _, err := os.Stat(dir); (err != nil) != (want == exit.OK) {
			t.Errorf("%s after exit code %d: %v", dir, want, err)
		}
	}
}

func TestMaintenanceResolvesParentsAsTheSystemDoes(t *testing.T) {
	enterVolume(t, "disk/broker/a", "disk/a.lost/a", "disk/b.lost/a", "a.lost/a", "b.lost/a")
	volume, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("disk/broker", "link"); err != nil {
		t.Fatal(err)
	}
	runMaintenance(t.Context(), t, "delete --yes link/../a.lost", exit.OK)
	t.Chdir(volume + "/link")
	runMaintenance(t.Context(), t, "delete --yes ../b.lost", exit.OK)
	for dir, stays := range map[string]bool{
		"disk/a.lost": false, "disk/b.lost": false, "a.lost": true, "b.lost": true,
	} {
		if _, err := os.Stat(volume + "/" + dir); (err == nil) != stays {
			t.Errorf("%s: %v, want it to exist: %t", dir, err, stays)
		}
	}
}

func TestMaintenanceListsAndArchives(t *testing.T) {
	enterVolume(t, "salvage/a")
	if out := runMaintenance(t.Context(), t, "list .", exit.OK); !strings.Contains(out, "salvage/") {
		t.Errorf("the list lacks the directory:\n%s", out)
	}
	archive := tar.NewReader(strings.NewReader(runMaintenance(t.Context(), t, "archive salvage", exit.OK)))
	header, err := archive.Next()
	if err != nil {
		t.Fatal(err)
	}
	if text, err := io.ReadAll(archive); err != nil || header.Name != "a" || string(text) != "salvage/a" {
		t.Errorf("%s holds %q: %v", header.Name, text, err)
	}
}

func TestMaintenanceWaitsUntilItIsStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan string, 1)
		go func() { ended <- runMaintenance(ctx, t, "wait", exit.OK) }()
		synctest.Wait()
		if len(ended) > 0 {
			t.Error("the command did not wait")
		}
		stop()
		<-ended
	})
}

func TestMaintenanceStopsOnlyABroker(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("it needs /proc")
	}
	runMaintenance(t.Context(), t, "stop --pid "+strconv.Itoa(os.Getpid()), exit.WrongUsage)
}
