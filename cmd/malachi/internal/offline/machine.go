package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/floor"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

const (
	slowBarrier     = 5 * time.Millisecond // every write waits for an fsync on a quorum
	verySlowBarrier = 50 * time.Millisecond
	measureFor      = 2 * time.Second
	seedTimeout     = 3 * time.Second
)

// hostCheck collects the findings about a broker's host.
type hostCheck struct {
	cfg      broker.Config
	running  bool          // a broker has locked the data directory
	timeout  time.Duration // for each request to a broker
	unknown  bool          // permissions hide whether a broker is running
	findings []doctor.Finding
}

// examineMachine runs all checks for a broker with this configuration. It checks readiness only if
// whole is set, meaning that cfg has the broker's real addresses.
func examineMachine(ctx context.Context, buckets bucketurl.Opener, cfg broker.Config, whole bool) []doctor.Finding {
	m := hostCheck{cfg: cfg.WithDefaults(), timeout: seedTimeout}
	m.addFinding("build", doctor.OK, "%s/%s, data format %d, level %d",
		runtime.GOOS, runtime.GOARCH, datadir.Format, storage.CurrentLevel)
	if m.checkDataDir() {
		m.checkDisk(ctx)
	}
	if m.running && whole {
		m.checkReadiness(ctx)
	}
	level, text := clockState()
	m.addFinding("clock", level, "%s", text)
	m.findings = append(m.findings, checkOpenFiles())
	m.checkPorts()
	m.checkSeeds(ctx)
	if cfg.Bucket != "" {
		found, err := examineBucket(ctx, buckets, cfg.Bucket)
		if err != nil {
			m.addFinding("bucket", doctor.Fault, "%v", err)
		}
		for _, f := range found {
			f.Check = "bucket: " + f.Check
			m.findings = append(m.findings, f)
		}
	}
	return m.findings
}

func (m *hostCheck) addFinding(check string, level doctor.Level, format string, args ...any) {
	m.findings = append(m.findings, doctor.Finding{Check: check, Level: level, Text: fmt.Sprintf(format, args...)})
}

// checkDataDir checks the data directory, and reports whether it exists and is accessible.
func (m *hostCheck) checkDataDir() bool {
	const check = "data folder"
	st, err := os.Stat(m.cfg.Data)
	switch {
	case errors.Is(err, os.ErrNotExist):
		m.addFinding(check, doctor.OK,
			"%s does not exist yet: the broker will create it. Create it now to measure its disk", m.cfg.Data)
		return false
	case errors.Is(err, os.ErrPermission):
		return m.reportPermissionError(check, err)
	case err != nil:
		m.addFinding(check, doctor.Fault, "%v", err)
		return false
	case !st.IsDir():
		m.addFinding(check, doctor.Fault, "%s is a file, not a directory", m.cfg.Data)
		return false
	}
	marker, err := os.ReadFile(filepath.Join(m.cfg.Data, "MALACHI"))
	if errors.Is(err, os.ErrNotExist) {
		m.addFinding(check, doctor.OK, "%s holds no broker's data yet", m.cfg.Data)
		return true
	}
	if errors.Is(err, os.ErrPermission) {
		return m.reportPermissionError(check, err)
	}
	var d datadir.Marker
	if err == nil {
		d, err = datadir.Parse(marker)
	}
	if err != nil {
		m.addFinding(check, doctor.Fault, "%s: %v", m.cfg.Data, err)
		return true
	}
	f, err := openDataDir(m.cfg.Data)
	switch {
	case errors.Is(err, storage.ErrDataDirRefused):
		m.running = true
	case errors.Is(err, os.ErrPermission):
		return m.reportPermissionError(check, err)
	case err != nil:
		m.addFinding(check, doctor.Fault, "%v", err)
		return true
	default:
		if err := f.release(nil); err != nil {
			m.addFinding(check, doctor.Fault, "%v", err)
			return true
		}
	}
	state := "the broker is stopped"
	if m.running {
		state = "the broker is running"
	}
	if d.StorageFailed != "" {
		m.addFinding(check, doctor.Fault, "broker %s of cluster %s: its storage has failed: %s. "+
			"See `malachi broker clear-failed`", d.Broker, d.Cluster, d.StorageFailed)
		return true
	}
	owner := "cluster " + d.Cluster
	if d.Cluster == "" {
		owner = "which belongs to no cluster yet"
	}
	m.addFinding(check, doctor.OK, "%s belongs to broker %s, %s, level %d; %s",
		m.cfg.Data, d.Broker, owner, d.Level, state)
	return true
}

// reportPermissionError records that the data directory is inaccessible, and returns false.
func (m *hostCheck) reportPermissionError(check string, err error) bool {
	m.unknown = true
	m.addFinding(check, doctor.Fault, "%v: run this as the user that the broker runs as", err)
	return false
}

// checkDisk measures free space, fsync latency and write throughput.
func (m *hostCheck) checkDisk(ctx context.Context) {
	if dir, err := vfs.NewOS(m.cfg.Data); err == nil {
		free, total, err := dir.Space(".")
		if err = errors.Join(err, dir.Close()); err != nil {
			m.addFinding("disk space", doctor.Fault, "%v", err)
		} else {
			m.checkFreeSpace(free, total)
		}
	}
	f, err := floor.Measure(ctx, m.cfg.Data, measureFor)
	if err != nil {
		m.addFinding("disk speed", doctor.Fault, "%v", err)
		return
	}
	text := fmt.Sprintf("fsync latency %v, %.0f MB/s", f.Barrier.Round(10*time.Microsecond), f.DirectMBps)
	if m.running {
		text += ", in addition to the broker's load"
	}
	switch {
	case f.Barrier > verySlowBarrier:
		m.addFinding("disk speed",
			doctor.Warning, "%s: every acknowledgement takes at least that long. Use a local SSD", text)
	case f.Barrier > slowBarrier:
		m.addFinding("disk speed", doctor.Warning, "%s: slow. Local NVMe disks take less than 1ms", text)
	default:
		m.addFinding("disk speed", doctor.OK, "%s", text)
	}
}

// checkFreeSpace compares the free space with the disk reserve.
func (m *hostCheck) checkFreeSpace(free, total uint64) {
	reserve := rangelog.Config{DiskReserve: m.cfg.DiskReserve}.Reserve(total)
	level, text := doctor.OK, ""
	switch {
	case free < reserve:
		level, text = doctor.Fault,
			fmt.Sprintf(": below `disk_reserve` (%s), so the broker refuses writes. Free some space",
				terminal.Size(reserve))
	case free < max(total/20, 2*reserve):
		level, text = doctor.Warning,
			fmt.Sprintf(": the broker refuses writes below `disk_reserve` (%s)", terminal.Size(reserve))
	}
	m.addFinding("disk space", level, "%s of %s are free%s", terminal.Size(free), terminal.Size(total), text)
}

// checkPorts tries to bind each listen address.
func (m *hostCheck) checkPorts() {
	taken := 0
	for _, l := range []struct{ key, address string }{
		{"api", m.cfg.API}, {"ops", m.cfg.Ops}, {"rpc", m.cfg.RPC}, {"raft", m.cfg.Raft}, {"gossip", m.cfg.Gossip},
	} {
		on, err := net.Listen("tcp", l.address)
		if err == nil {
			err = on.Close()
		}
		if err != nil && !m.running {
			taken++
			if m.unknown {
				continue
			}
			m.addFinding("port "+l.key, doctor.Fault,
				"%v: stop the process that uses it, or set `%s` to another address", err, l.key)
		}
	}
	switch {
	case m.running:
		m.addFinding("ports", doctor.OK, "in use by the broker")
	case taken == 0:
		m.addFinding("ports", doctor.OK, "all five are free")
	case m.unknown:
		m.addFinding("ports", doctor.Warning, "%d of five are in use, possibly by the broker", taken)
	}
}

// checkReadiness queries /readyz of the running broker.
func (m *hostCheck) checkReadiness(ctx context.Context) {
	host, port, err := net.SplitHostPort(m.cfg.Ops)
	if err != nil || port == "0" {
		return
	}
	status, text, err := m.httpGet(ctx, m.cfg.TLS.Cert != "", net.JoinHostPort(cmp.Or(m.cfg.Advertise, host), port),
		"/readyz")
	first, more, _ := strings.Cut(strings.TrimSpace(text), "\n")
	switch {
	case err != nil:
		m.addFinding("readiness", doctor.Fault, "the broker is running but /readyz failed: %v. If it hangs, "+
			"save its log and `malachi debug bundle`, then restart it", err)
	case status != http.StatusOK:
		m.addFinding("readiness", doctor.Warning, "%s", first)
	case more != "":
		m.addFinding("readiness", doctor.Warning, "ready, but: %s", strings.ReplaceAll(more, "\n", "; "))
	default:
		m.addFinding("readiness", doctor.OK, "ready")
	}
}

const maxResponseBytes = 4 << 10

// httpGet requests a path with the broker's TLS identity. A dial would not be enough, because a
// hung process still accepts connections.
func (m *hostCheck) httpGet(
	ctx context.Context, secure bool, address, path string,
) (status int, text string, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	scheme, way := "http", &http.Transport{}
	if secure {
		scheme = "https"
	}
	if secure && m.cfg.TLS.CA != "" {
		source, err := transport.Open(m.cfg.TLS, transport.Deps{})
		if err != nil {
			return 0, "", err
		}
		way = source.Transport()
	}
	way.DisableKeepAlives = true
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+"://"+address+path, nil)
	if err != nil {
		return 0, "", err
	}
	res, err := way.RoundTrip(req)
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no response within %v", m.timeout)
	}
	if err != nil {
		return 0, "", err
	}
	b, err := io.ReadAll(io.LimitReader(res.Body, maxResponseBytes))
	return res.StatusCode, string(b), errors.Join(err, res.Body.Close())
}

// checkSeeds contacts each broker in the join list.
func (m *hostCheck) checkSeeds(ctx context.Context) {
	for _, address := range m.cfg.Join {
		if _, _, err := m.httpGet(ctx, m.cfg.TLS.CA != "", address, "/"); err != nil {
			m.addFinding("join", doctor.Warning, "%s is unreachable: %v", address, err)
			continue
		}
		m.addFinding("join", doctor.OK, "%s is reachable", address)
	}
}

// examineBucket runs the bucket checks. It returns objectstore.ErrInvalid for a malformed URL.
func examineBucket(ctx context.Context, buckets bucketurl.Opener, url string) (found []doctor.Finding, err error) {
	if err := bucketurl.CheckSupported(url); err != nil {
		return []doctor.Finding{{Check: "open", Level: doctor.Fault, Text: err.Error()}}, nil
	}
	b, err := buckets.Open(ctx, url)
	switch {
	case errors.Is(err, objectstore.ErrInvalid):
		return nil, err
	case err != nil:
		return []doctor.Finding{{Check: "open", Level: doctor.Fault, Text: doctor.Explain(err)}}, nil
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	return doctor.Examine(ctx, b), nil
}

// doctorConfig builds the broker configuration from --config or --data.
func doctorConfig(config, data string) (broker.Config, error) {
	switch {
	case config != "" && data != "":
		return broker.Config{}, exit.Usage("--config already sets the data directory: omit --data")
	case config != "":
		return server.ReadConfig(config)
	}
	return broker.Config{Data: data}, nil
}
