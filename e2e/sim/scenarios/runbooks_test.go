package scenarios

import (
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var runbookCommand = regexp.MustCompile("`malachi ([^`]+)`")

// findInFile returns the groups of the first match in a file of the repository.
func findInFile(t *testing.T, name, pattern string) []string {
	t.Helper()
	text, err := os.ReadFile("../../../" + name)
	match := regexp.MustCompile(pattern).FindStringSubmatch(string(text))
	if match == nil {
		t.Fatalf("%s does not match %s: %v", name, pattern, err)
	}
	return match[1:]
}

// readRunbook returns the paragraphs that follow the description of an alert.
func readRunbook(t *testing.T, alert string) []string {
	t.Helper()
	section := findInFile(t, "docs/alerts.md", `(?s)### `+alert+`\n\n(.*?)\n\n###`)[0]
	return strings.Split(section, "\n\n")[1:]
}

// isFiring evaluates the rule of an alert, which must compare a metric with a number.
func (f *fixture) isFiring(alert string) bool {
	f.t.Helper()
	rule := findInFile(f.t, "deploy/prometheus/alerts.yaml", `alert: `+alert+`\s+expr: (\w+) (==|<) (\d+)\n`)
	metric, operator := rule[0], rule[1]
	threshold, err := strconv.ParseFloat(rule[2], 64)
	f.must(err)
	var samples []float64
	f.await("the brokers report "+metric, func() error {
		samples, err = f.Census().ReadMetric(f.within(callTimeout), metric)
		return err
	})
	return slices.ContainsFunc(samples, func(sample float64) bool {
		return (operator == "==" && sample == threshold) || (operator == "<" && sample < threshold)
	})
}

// followRemedy does for a broker what a paragraph of a runbook says. Its first word selects the
// manual step, and its commands run as they are written.
func (f *fixture) followRemedy(paragraph string, b *world.Broker) {
	f.t.Helper()
	server := b
	switch verb := strings.Fields(paragraph)[0]; verb {
	case "Expand":
		f.must(b.Data.FS().Remove("ballast"))
	case "Repair":
		b.SetDiskFailing(false)
	case "Replace":
		server = f.addBroker()
	case "Delete", "Move":
	default:
		f.t.Fatalf("the runbook has a remedy that this test does not know: %s", paragraph)
	}
	values := strings.NewReplacer("POLICY", "default", "SIZE", "1MiB", "URL", f.Cluster.Bucket.URL, "BROKER", idOf(b))
	for _, command := range runbookCommand.FindAllStringSubmatch(paragraph, -1) {
		f.run(append(strings.Fields(values.Replace(command[1])), "--server", server.URL())...)
	}
}

// endAlert requires that a remedy ends a firing alert, and leaves a cluster that takes writes.
func (f *fixture) endAlert(alert, remedy string, affected ...*world.Broker) {
	f.t.Helper()
	f.until(alert+" fires", func() bool { return f.isFiring(alert) })
	f.Sleep(30 * time.Second)
	if !f.isFiring(alert) {
		f.t.Fatalf("%s has ended without a remedy", alert)
	}
	for _, b := range affected {
		f.followRemedy(remedy, b)
	}
	f.until(alert+" ends", func() bool { return !f.isFiring(alert) })
	f.writeFillers(1)
	f.awaitAllCopies()
}

// tryDiskRemedies runs a test with each remedy for a full disk, on brokers with little room.
func tryDiskRemedies(t *testing.T, brokers int, test func(f *fixture, remedy string)) {
	for _, remedy := range readRunbook(t, "MalachiDiskFull")[1:] { // the first introduces them
		t.Run(strings.Fields(remedy)[0]+"/brokers="+strconv.Itoa(brokers), func(t *testing.T) {
			simulate(t, setup{brokers: brokers, configure: useSmallReserve}, func(f *fixture) {
				f.run("policy", "update", "default", "--segment-max-bytes", "1MiB")
				f.createTopic(topic, 1, "")
				for _, b := range f.Brokers() {
					f.addBallast(b, 4*smallReserve)
				}
				test(f, remedy)
			})
		})
	}
}

func TestRunbookEndsDiskFull(t *testing.T) {
	for _, brokers := range []int{1, 3} {
		tryDiskRemedies(t, brokers, func(f *fixture, remedy string) {
			f.requireReason(f.fillUntilRefused(f.Brokers()[0], topic), v1.Reason_DISK_FULL)
			f.endAlert("MalachiDiskFull", remedy, f.Brokers()...)
		})
	}
}

func TestRunbookEndsDiskFillsSoon(t *testing.T) {
	const alert = "MalachiDiskFillsSoon"
	if !strings.Contains(readRunbook(t, alert)[0], "(#malachidiskfull)") {
		t.Fatal("the runbook no longer refers to the remedies for a full disk")
	}
	tryDiskRemedies(t, 1, func(f *fixture, remedy string) {
		b := f.Brokers()[0]
		b.Stop() // so that the ballast does not count as growth
		f.start(b)
		if f.isFiring(alert) {
			f.t.Fatal("the alert fires before any write")
		}
		for range 10 {
			f.writeFillers(8)
			f.Sleep(30 * time.Second)
			f.isFiring(alert) // each scrape is a sample of the estimate
		}
		// A remedy leaves the newest segment, which would otherwise count as growth for an hour.
		f.writeFillers(1)
		f.roll()
		f.endAlert(alert, remedy, b)
	})
}

func TestRunbookEndsStorageFailed(t *testing.T) {
	const alert = "MalachiStorageFailed"
	simulate(t, setup{}, func(f *fixture) {
		f.expectedErrors = []string{"simulated disk failure"}
		f.createTopic(topic, 1, "")
		b := f.findPrimary(topic)
		b.SetDiskFailing(true)
		f.writeFillers(1)
		f.endAlert(alert, readRunbook(f.t, alert)[0], b)
		f.requireRecordCount(2)
	})
}
