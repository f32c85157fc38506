package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/e2e/bench/workload"
)

// runner starts the clusters for the steps of a plan, and cleans up after each.
type runner struct {
	options
	binaries map[string]string          // of Malachi, by build
	kept     map[string]target.Reusable // by directory
}

// newRunner finds or builds all programs first, so that a missing one fails at once.
func newRunner(ctx context.Context, o options, steps []step) (*runner, error) {
	r := &runner{options: o, binaries: map[string]string{}, kept: map[string]target.Reusable{}}
	for _, s := range steps {
		var err error
		switch s.system.kind {
		case report.Kafka, report.KafkaFsync:
			if _, err = exec.LookPath("java"); err == nil {
				err = r.checkTool("kafka")
			}
		case report.NATS, report.NATSFsync:
			err = r.checkTool("nats-server")
		case report.Malachi, report.MalachiTLS, report.MalachiHeaders, report.MalachiOTLP, report.MalachiKafka:
			if build := s.system.build; r.binaries[build] == "" {
				r.binaries[build], err = target.FindBuild(ctx, cmp.Or(build, o.malachi), o.tools)
			}
		}
		if err == nil && s.needsBucket() {
			err = r.checkTool("versitygw")
		}
		if err != nil {
			return nil, err
		}
	}
	var err error
	r.Dir, err = os.MkdirTemp(o.Dir, "benchpeers-")
	return r, err
}

func (r *runner) tool(name string) string { return filepath.Join(r.tools, name) }

func (r *runner) checkTool(name string) error {
	if _, err := os.Stat(r.tool(name)); err != nil {
		return fmt.Errorf("%s is missing: run make .tools/%s, or set -tools", r.tool(name), name)
	}
	return nil
}

func (r *runner) close() error {
	for _, c := range r.kept {
		c.Stop()
	}
	return os.RemoveAll(r.Dir)
}

// newCluster also returns the cluster's directory, which both Kafka targets share.
func (r *runner) newCluster(s step) (target.Cluster, string) {
	dir := filepath.Join(r.Dir, s.system.kind)
	switch s.system.kind {
	case report.Loop:
		return &target.Loop{}, dir
	case report.Kafka, report.KafkaFsync:
		k := &target.Kafka{Jars: r.tool("kafka"), Secure: s.workload.Events}
		return k, filepath.Join(r.Dir, fmt.Sprint("kafka-tls-", k.Secure))
	case report.NATS, report.NATSFsync:
		return &target.NATS{Binary: r.tool("nats-server"), Fsync: s.system.kind == report.NATSFsync}, dir
	}
	m := &target.Malachi{Binary: r.binaries[s.system.build]}
	m.Secure = s.system.kind == report.MalachiTLS || s.workload.Events
	if s.system.kind == report.MalachiOTLP {
		m.Collector = &target.Collector{}
	}
	m.TraceHeaders = m.Collector != nil || s.system.kind == report.MalachiHeaders
	if s.needsBucket() {
		m.Bucket = &target.Bucket{Binary: r.tool("versitygw"), Dir: filepath.Join(r.bucketDir, filepath.Base(r.Dir))}
	}
	if s.system.kind == report.MalachiKafka {
		return target.KafkaListener{Malachi: m}, dir
	}
	return m, dir
}

// run returns no metrics if anything failed.
func (r *runner) run(ctx context.Context, s step) (report.Metrics, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { cancel(workload.WatchSpace(ctx, r.Dir)) }()

	c, dir := r.newCluster(s)
	var err error
	if kept, found := r.kept[dir]; found {
		c = kept
		delete(r.kept, dir)
	} else {
		err = r.start(ctx, c, dir)
	}
	if k, ok := c.(*target.Kafka); ok {
		k.Fsync = s.system.kind == report.KafkaFsync
	}
	if err == nil {
		err = workload.Settle(ctx, r.Dir, r.settle)
	}
	var m report.Metrics
	if err == nil {
		m, err = s.workload.Run(ctx, r.Config, c)
	}
	if reusable, ok := c.(target.Reusable); ok && err == nil && !s.workload.Restarts {
		if err = reusable.Clear(ctx); err == nil {
			r.kept[dir] = reusable
			return m, nil
		}
	}
	c.Stop()
	if err := errors.Join(cmp.Or(context.Cause(ctx), err), os.RemoveAll(dir)); err != nil {
		return nil, err
	}
	return m, nil
}

func (r *runner) start(ctx context.Context, c target.Cluster, dir string) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	if err := c.Start(ctx, dir); err != nil {
		return err
	}
	if k, ok := c.(*target.Kafka); ok {
		return r.warmUpJVM(ctx, k)
	}
	return nil
}

// warmUpJVM runs the write loads in turn, so that the JIT compiler sees the code of each. It gives
// most of the time to w1, which makes the most requests. A cluster with TLS runs the two loads
// that keep it busiest.
func (r *runner) warmUpJVM(ctx context.Context, k *target.Kafka) error {
	all := workload.All() // starts with w1 to w4
	loads := []workload.Workload{all[0], all[1], all[0], all[2], all[0], all[3], all[0]}
	duration := 3 * time.Second
	if k.Secure {
		loads = slices.DeleteFunc(all, func(w workload.Workload) bool { return w.Name != "lz4" && w.Name != "zstd" })
		duration = 10 * time.Second
	}
	for i, end := 0, time.Now().Add(r.jvmWarmup); time.Now().Before(end); i++ {
		k.Fsync = !k.Secure && i/len(loads)%3 == 1 // in every third cycle
		cfg := workload.Config{Dir: r.Dir, Duration: min(duration, r.jvmWarmup)}
		m, err := loads[i%len(loads)].Run(ctx, cfg, k)
		if err != nil {
			return fmt.Errorf("warm up Kafka: %w", err)
		}
		fmt.Fprintf(os.Stderr, "warming up Kafka: %s fsync=%t %s\n", loads[i%len(loads)].Name, k.Fsync, showMetrics(m))
		if err := k.Clear(ctx); err != nil {
			return err
		}
	}
	return nil
}
