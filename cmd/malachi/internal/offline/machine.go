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
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

const (
	slowBarrier     = 5 * time.Millisecond // a write waits for one barrier of a quorum of the disks
	verySlowBarrier = 50 * time.Millisecond
	measureFor      = 2 * time.Second
	seedTimeout     = 3 * time.Second
)

// machine is where a broker is to run.
type machine struct {
	cfg      broker.Config
	running  bool          // a broker runs on the folder
	timeout  time.Duration // for each broker that is asked
	unknown  bool          // it is not known whether one does, as this user may not look
	findings []doctor.Finding
}

// examineMachine tries out all that a broker of this configuration needs. Only if the configuration is the broker's whole one does it say where one answers that runs.
func examineMachine(ctx context.Context, cfg broker.Config, whole bool) []doctor.Finding {
	m := machine{cfg: cfg.WithDefaults(), timeout: seedTimeout}
	m.addFinding("build", doctor.OK, "%s/%s, data format %d, level %d", runtime.GOOS, runtime.GOARCH, datadir.Format, storage.CurrentLevel)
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
		found, err := examineBucket(ctx, cfg.Bucket)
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

func (m *machine) addFinding(check string, level doctor.Level, format string, args ...any) {
	m.findings = append(m.findings, doctor.Finding{Check: check, Level: level, Text: fmt.Sprintf(format, args...)})
}

// checkDataDir looks at the data folder, and reports whether there is one.
func (m *machine) checkDataDir() bool {
	const check = "data folder"
	st, err := os.Stat(m.cfg.Data)
	switch {
	case errors.Is(err, os.ErrNotExist):
		m.addFinding(check, doctor.OK, "%s is not there yet: the broker makes it. Make it yourself to have its disk measured", m.cfg.Data)
		return false
	case errors.Is(err, os.ErrPermission):
		return m.reportPermissionError(check, err)
	case err != nil:
		m.addFinding(check, doctor.Fault, "%v", err)
		return false
	case !st.IsDir():
		m.addFinding(check, doctor.Fault, "%s is a file: name a folder", m.cfg.Data)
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
	state := "no broker runs on it"
	if m.running {
		state = "the broker runs"
	}
	if d.StorageFailed != "" {
		m.addFinding(check, doctor.Fault, "broker %s of cluster %s: its storage has failed: %s. See `malachi broker clear-failed`", d.Broker, d.Cluster, d.StorageFailed)
		return true
	}
	of := "cluster " + d.Cluster
	if d.Cluster == "" {
		of = "which belongs to no cluster yet"
	}
	m.addFinding(check, doctor.OK, "%s is of broker %s, %s, level %d; %s", m.cfg.Data, d.Broker, of, d.Level, state)
	return true
}

// reportPermissionError tells of a folder of another user's. Nothing else can be said of it.
func (m *machine) reportPermissionError(check string, err error) bool {
	m.unknown = true
	m.addFinding(check, doctor.Fault, "%v: run this as the user that the broker runs as", err)
	return false
}

// checkDisk measures the disk of the data folder.
func (m *machine) checkDisk(ctx context.Context) {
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
	text := fmt.Sprintf("a write is durable after %v, %.0f MB/s", f.Barrier.Round(10*time.Microsecond), f.DirectMBps)
	if m.running {
		text += ", beside the broker's own"
	}
	switch {
	case f.Barrier > verySlowBarrier:
		m.addFinding("disk speed", doctor.Warning, "%s: producers wait that long for each answer. Put the data on a local SSD", text)
	case f.Barrier > slowBarrier:
		m.addFinding("disk speed", doctor.Warning, "%s: slow. Local NVMe disks take less than 1ms", text)
	default:
		m.addFinding("disk speed", doctor.OK, "%s", text)
	}
}

// checkFreeSpace tells what a broker makes of what is free.
func (m *machine) checkFreeSpace(free, total uint64) {
	reserve := rangelog.Config{DiskReserve: m.cfg.DiskReserve}.Reserve(total)
	level, text := doctor.OK, ""
	switch {
	case free < reserve:
		level, text = doctor.Fault, fmt.Sprintf(": a broker takes no records, as its reserve is %s (`disk_reserve`). Make room", terminal.Size(reserve))
	case free < max(total/20, 2*reserve):
		level, text = doctor.Warning, fmt.Sprintf(": a broker refuses records when only its reserve of %s is left (`disk_reserve`)", terminal.Size(reserve))
	}
	m.addFinding("disk space", level, "%s of %s are free%s", terminal.Size(free), terminal.Size(total), text)
}

// checkPorts tries to listen where the broker is to.
func (m *machine) checkPorts() {
	taken := 0
	for _, l := range []struct{ key, address string }{{"api", m.cfg.API}, {"ops", m.cfg.Ops}, {"rpc", m.cfg.RPC}, {"raft", m.cfg.Raft}, {"gossip", m.cfg.Gossip}} {
		on, err := net.Listen("tcp", l.address)
		if err == nil {
			err = on.Close()
		}
		if err != nil && !m.running {
			taken++
			if m.unknown {
				continue
			}
			m.addFinding("port "+l.key, doctor.Fault, "%v: end what uses it, or set `%s` to another address", err, l.key)
		}
	}
	switch {
	case m.running:
		m.addFinding("ports", doctor.OK, "in use by the broker")
	case taken == 0:
		m.addFinding("ports", doctor.OK, "all five are free")
	case m.unknown:
		m.addFinding("ports", doctor.Warning, "%d of five are in use, by the broker if it runs", taken)
	}
}

// checkReadiness asks the broker that runs here whether it serves.
func (m *machine) checkReadiness(ctx context.Context) {
	host, port, err := net.SplitHostPort(m.cfg.Ops)
	if err != nil || port == "0" {
		return
	}
	status, text, err := m.httpGet(ctx, m.cfg.TLS.Cert != "", net.JoinHostPort(cmp.Or(m.cfg.Advertise, host), port), "/readyz")
	first, more, _ := strings.Cut(strings.TrimSpace(text), "\n")
	switch {
	case err != nil:
		m.addFinding("readiness", doctor.Fault, "the broker runs and does not say whether it serves: %v. If it hangs, keep its log and `malachi debug bundle`, and start it again", err)
	case status != http.StatusOK:
		m.addFinding("readiness", doctor.Warning, "%s", first)
	case more != "":
		m.addFinding("readiness", doctor.Warning, "it serves, but: %s", strings.ReplaceAll(more, "\n", "; "))
	default:
		m.addFinding("readiness", doctor.OK, "it serves")
	}
}

// maxResponseBytes is how much is read of an answer.
const maxResponseBytes = 4 << 10

// httpGet asks a broker as another broker would. A process that hangs still takes connections, so only an answer counts.
func (m *machine) httpGet(ctx context.Context, secure bool, address, path string) (status int, text string, err error) {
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
		err = fmt.Errorf("nothing came within %v", m.timeout)
	}
	if err != nil {
		return 0, "", err
	}
	b, err := io.ReadAll(io.LimitReader(res.Body, maxResponseBytes))
	return res.StatusCode, string(b), errors.Join(err, res.Body.Close())
}

// checkSeeds tries to reach the brokers that this one is to join.
func (m *machine) checkSeeds(ctx context.Context) {
	for _, address := range m.cfg.Join {
		if _, _, err := m.httpGet(ctx, m.cfg.TLS.CA != "", address, "/"); err != nil {
			m.addFinding("join", doctor.Warning, "%s does not answer: %v", address, err)
			continue
		}
		m.addFinding("join", doctor.OK, "%s answers", address)
	}
}

// examineBucket tries out a bucket. Errors: objectstore.ErrInvalid for a URL that can be none.
func examineBucket(ctx context.Context, url string) (found []doctor.Finding, err error) {
	b, err := bucketurl.Open(ctx, url)
	switch {
	case errors.Is(err, objectstore.ErrInvalid):
		return nil, err
	case err != nil:
		return []doctor.Finding{{Check: "open", Level: doctor.Fault, Text: doctor.Explain(err)}}, nil
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	return doctor.Examine(ctx, b), nil
}

// doctorConfig is what the broker is to run with.
func doctorConfig(config, data string) (broker.Config, error) {
	switch {
	case config != "" && data != "":
		return broker.Config{}, exit.Usage("--config names the data folder: leave out --data")
	case config != "":
		return server.ReadConfig(config)
	}
	return broker.Config{Data: data}, nil
}
