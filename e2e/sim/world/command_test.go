package world

import (
	"maps"
	"strings"
	"testing"
)

func TestRecoverRebuildsAClusterFromOneBroker(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		f.produce()
		f.flush()
		survivor, lost := f.Brokers()[1], []*Broker{f.Brokers()[0], f.Brokers()[2]}
		f.PowerLoss(survivor)
		if r := survivor.Recover(f.newContext(), "--yes"); r.ExitCode != 5 || !strings.Contains(r.Stderr, "running") {
			f.t.Fatalf("while the others run: %+v", r)
		}
		f.PowerLoss(lost...)
		for _, flag := range []string{"--yes", "--undo", "--yes"} {
			f.check(survivor.Recover(f.newContext(), flag).Err())
			f.PowerLoss(survivor)
		}
		for _, b := range lost {
			b.BlankDisks()
		}
		f.Start()
		f.check(f.AwaitSettled())
		f.produce()
		f.checkRecords()
	})
}

func TestRestoreFillsASecondCluster(t *testing.T) {
	withCluster(t, ClusterConfig{Brokers: 2}, func(f *fixture) {
		f.produce()
		f.flush()
		f.PowerLoss(f.Brokers()...)
		second, err := f.NewCluster(ClusterConfig{Name: "second", Brokers: 1})
		f.check(err)
		f.check(second.RunCommand(f.newContext(), "restore", "--from", f.Cluster.Bucket.URL, "--yes").Err())
		f.Cluster = second
		f.checkRecords()
		if r := second.RunCommand(f.newContext(), "topic", "list"); !strings.Contains(r.Stdout, "\nt ") {
			f.t.Errorf("topic list: %+v", r)
		}
	})
}

func TestExportResumesInABucket(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		jsonl, parquet := f.World.Bucket("jsonl"), f.World.Bucket("parquet")
		for range 2 {
			f.produce()
			f.check(f.RunCommand(f.newContext(), "export", "t", "--format", "jsonl", "--to", jsonl.URL).Err())
		}
		f.check(f.RunCommand(f.newContext(), "export", "t", "--to", parquet.URL).Err())
		files, err := jsonl.Objects(f.newContext())
		f.check(err)
		for _, value := range f.acknowledged {
			if n := count(maps.All(files), `"value":"`+value); n != 1 {
				f.t.Fatalf("%s was exported %d times: %q", value, n, files)
			}
		}
	})
}
