package main

// These tests print figures for docs/reference/measurements.md. They need Linux, and run the
// programs that "make build iceberg" has built.

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
)

var measure = flag.Bool("measure", false, "run the measurements, which take minutes")

func newMeasuredFixture(t *testing.T) *fixture {
	if !*measure {
		t.Skip("needs -measure")
	}
	return newFixture(t)
}

func newOrder(n int) string {
	return fmt.Sprintf(`{"id":%d,"customer":"customer-%d","price":%d.5,"note":"%x%x%s"}`,
		n, rand.N(10_000), rand.N(1000), rand.Uint64(), rand.Uint64(), strings.Repeat(" deliver", 16))
}

const orderSchema = `{"type":"record","name":"Order","fields":[{"name":"id","type":"long"},` +
	`{"name":"customer","type":"string"},{"name":"price","type":"double"},{"name":"note","type":"string"}]}`

// produceOrders creates a topic with JSON records of about 220 bytes.
func (f *fixture) produceOrders(topic string, count int) {
	f.malachi("", "topic", "create", topic)
	records := make([]client.Record, 10_000)
	for n := 0; n < count; n += len(records) {
		for i := range records {
			records[i] = client.Record{Key: fmt.Append(nil, "order-", n+i), Value: []byte(newOrder(n + i))}
		}
		check(f.t, f.client.Produce(f.t.Context(), topic, records...))
	}
}

func (f *fixture) produceAvroOrders(topic string, count int) {
	f.malachi("", "topic", "create", topic)
	file := filepath.Join(f.t.TempDir(), "order.avsc")
	check(f.t, os.WriteFile(file, []byte(orderSchema), 0o600))
	f.malachi("", "schema", "register", topic+"-value", file)
	var lines strings.Builder
	for n := range count {
		fmt.Fprintln(&lines, newOrder(n))
	}
	f.malachi(lines.String(), "produce", topic, "--schema", topic+"-value")
}

// runBuilt runs a program of bin with its default settings, and returns its time and its peak
// resident memory. The child's resource usage would include this process's memory, so it reads
// /proc instead.
func (f *fixture) runBuilt(name string, args ...string) (took time.Duration, peakMiB int) {
	cmd := exec.CommandContext(f.t.Context(), "../../../bin/"+name, args...)
	cmd.Env = append(os.Environ(), "MALACHI_SERVER="+f.server, "GOGC=", "GOMEMLIMIT=")
	began, ended := time.Now(), make(chan error, 1)
	check(f.t, cmd.Start())
	go func() { ended <- cmd.Wait() }()
	for {
		select {
		case err := <-ended:
			check(f.t, err)
			return time.Since(began), peakMiB
		case <-time.After(50 * time.Millisecond):
		}
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", cmd.Process.Pid)) // it may just have ended
		_, peak, _ := strings.Cut(string(status), "VmHWM:")
		var kib int
		if _, err := fmt.Sscan(peak, &kib); err == nil {
			peakMiB = kib >> 10
		}
	}
}

func TestThroughputAgainstAnExport(t *testing.T) {
	f := newMeasuredFixture(t)
	const count = 1_000_000
	f.produceOrders("plain", count)
	f.produceAvroOrders("avro", count)
	for _, topic := range []string{"plain", "avro"} {
		for range 3 {
			export, _ := f.runBuilt("malachi", "export", topic, "--decode", "--to", t.TempDir())
			table, _ := f.runBuilt("malachi-iceberg", "sync", topic, "--to", t.TempDir())
			t.Logf("%s: %.0f records/s to a table, %.2f times the rate of an export",
				topic, count/table.Seconds(), export.Seconds()/table.Seconds())
		}
	}
}

func TestMemoryWithAHundredTopics(t *testing.T) {
	f := newMeasuredFixture(t)
	for n := range 100 {
		count := 20_000
		if n%25 == 0 {
			count = 1_000_000
		}
		f.produceOrders(fmt.Sprint("orders-", n), count)
	}
	took, peak := f.runBuilt("malachi-iceberg", "sync", "orders-*", "--to", f.lake)
	t.Logf("%d MiB at the peak of %v", peak, took)
}

// The limit is that of the guide and of the chart.
func TestMemoryOfRewrites(t *testing.T) {
	const limitMiB = 512
	for name, shape := range map[string]struct{ columns, rows, filled, bytes int }{
		"wide":  {columns: 1900, rows: 3000, filled: 20, bytes: 16},
		"large": {columns: 1, rows: 80, filled: 1, bytes: 1_000_000},
	} {
		t.Run(name, func(t *testing.T) {
			f, topics := newMeasuredFixture(t), []string{"a", "b", "c"}
			for _, topic := range topics {
				f.malachi("", "topic", "create", topic)
			}
			produce := func(key, numberType string, rows int) {
				file := filepath.Join(t.TempDir(), "schema.json")
				check(t, os.WriteFile(file, []byte(newWideSchema(shape.columns, numberType)), 0o600))
				for _, topic := range topics {
					f.malachi("", "schema", "register", topic+"-value", file)
					f.malachi(newWideValues(rows, shape.columns, shape.filled, shape.bytes),
						"produce", topic, "--key", key, "--schema", topic+"-value")
				}
			}
			sync := func(step string) {
				_, peak := f.runBuilt("malachi-iceberg", "sync", "*", "--to", f.lake)
				t.Logf("%s: %d MiB", step, peak)
				if peak > limitMiB {
					t.Errorf("%s: want at most %d MiB", step, limitMiB)
				}
			}
			produce("bob", "integer", shape.rows)
			produce("anna", "integer", 1)
			sync("append")
			for _, topic := range topics {
				f.malachi("", "topic", "erase", topic, "--key", "anna", "--yes")
			}
			sync("erasure")
			produce("bob", "number", 1)
			sync("wider type")
		})
	}
}

func newWideSchema(columns int, numberType string) string {
	var text strings.Builder
	for n := range columns {
		fmt.Fprintf(&text, `"c%d":{"type":"string"},`, n)
	}
	return `{"type":"object","properties":{` + text.String() + `"n":{"type":"` + numberType + `"}}}`
}

// newWideValues returns lines of JSON, each with random text in some of the columns.
func newWideValues(rows, columns, filled, bytes int) string {
	var lines strings.Builder
	for range rows {
		first := rand.N(columns)
		lines.WriteString("{")
		for n := range filled {
			fmt.Fprintf(&lines, `"c%d":"`, (first+n)%columns)
			for range bytes / 16 {
				fmt.Fprintf(&lines, "%016x", rand.Uint64())
			}
			lines.WriteString(`",`)
		}
		lines.WriteString(`"n":1}` + "\n")
	}
	return lines.String()
}
