package schemas

import (
	"bytes"
	"encoding/json"
	"net/http"
	"os"
	"path"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/bufbuild/protocompile"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The records of all clients, as JSON.
const (
	moneyJSON = `{"cents":1250,"unit":"EUR"}`
	orderJSON = `{"note":"für Anna","tags":{"a":1},"sum":{"cents":1250,"unit":"EUR"}}`
	lineJSON  = `{"sku":"x"}`
)

// cluster has three brokers with Kafka listeners.
type cluster struct {
	*testcluster.Cluster
	seeds    []string
	registry *sr.Client
	// values has the value of each topic's one record. Its key is moneyJSON.
	values map[string]string
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func startCluster(t *testing.T) *cluster {
	c := &cluster{Cluster: testcluster.New(t, 3), seeds: testport.Reserve(t, 3), values: map[string]string{}}
	bucket := "dir:" + t.TempDir()
	for i, b := range c.Brokers {
		b.Kafka, b.Bucket, b.Vnodes = c.seeds[i], bucket, 1
	}
	c.Start()
	var err error
	c.registry, err = sr.NewClient(sr.URLs(c.Brokers[2].URL() + "/registry"))
	check(t, err)
	return c
}

// addTopic creates one that validates its keys and values.
func (c *cluster) addTopic(t *testing.T, name, value string) {
	c.values[name] = value
	testcluster.Call(t, c.Client().Admin().CreateTopic, &v1.CreateTopicRequest{
		Name:            name,
		Nonce:           name,
		KafkaPartitions: 1,
		Overrides: map[string]string{
			"confluent.key.schema.validation":   "true",
			"confluent.value.schema.validation": "true",
		},
	})
}

// readFile returns a schema of testdata. An order refers to the subject of the file with its money.
func readFile(t *testing.T, name string) sr.Schema {
	text, err := os.ReadFile("testdata/" + name)
	check(t, err)
	types := map[string]sr.SchemaType{".avsc": sr.TypeAvro, ".proto": sr.TypeProtobuf, ".json": sr.TypeJSON}
	s := sr.Schema{Schema: string(text), Type: types[path.Ext(name)]}
	if money := strings.Replace(name, "order", "money", 1); money != name {
		s.References = []sr.SchemaReference{
			{Name: strings.Replace(money, "money.avsc", "shop.Money", 1), Subject: money, Version: 1},
		}
	}
	return s
}

func (c *cluster) register(t *testing.T, subject, file string) sr.SubjectSchema {
	t.Helper()
	registered, err := c.registry.CreateSchema(t.Context(), subject, readFile(t, file))
	check(t, err)
	return registered
}

// checkRecords reads each topic from another broker.
func (c *cluster) checkRecords(t *testing.T, brokers []*testcluster.Broker) {
	t.Helper()
	compact := func(p *v1.Payload) string {
		var b bytes.Buffer
		_ = json.Compact(&b, []byte(p.GetText()))
		return b.String()
	}
	turn := 0
	for topic, value := range c.values {
		turn++
		fetch := malachiv1connect.NewFetchServiceClient(
			connect.NewClient(connecthttp.NewTransport(http.DefaultClient, brokers[turn%len(brokers)].URL())))
		records := testwait.Value(t, "a broker serves "+topic, func() (*v1.FetchResponse, error) {
			return fetch.Fetch(t.Context(),
				&v1.FetchRequest{Topic: topic, Decode: true, Encoding: v1.Encoding_TEXT, WaitMs: 10_000})
		}).GetRecords()
		if len(records) != 1 || compact(records[0].GetKey()) != moneyJSON || compact(records[0].GetValue()) != value {
			t.Errorf("%s has %v, want %s", topic, records, value)
		}
	}
}

func TestRecordsOfOtherClientsAreDecodedBeforeAndAfterARestore(t *testing.T) {
	if testing.Short() {
		t.Skip("it runs other programs")
	}
	c := startCluster(t)
	for _, file := range []string{"money.avsc", "money.proto", "money.json"} {
		c.register(t, file, file)
	}
	t.Run("Python", c.runPython)
	t.Run("Apicurio", c.runApicurio)
	t.Run("franz-go", c.runFranz)
	t.Run("franz-go administers", c.administerWithFranz)
	if t.Failed() {
		return
	}
	c.checkRecords(t, c.Brokers)

	admin := c.Client().Admin()
	for topic := range c.values {
		testwait.Value(t, "a topic is flushed", func() (*v1.FlushTopicResponse, error) {
			return admin.FlushTopic(t.Context(), &v1.FlushTopicRequest{Topic: topic})
		})
	}
	from, lost := c.Brokers[0].Bucket, c.Brokers
	for _, b := range lost {
		b.Stop()
		check(t, os.RemoveAll(b.Data))
	}
	fresh, bucket := []*testcluster.Broker{c.Add(), c.Add(), c.Add()}, "dir:"+t.TempDir()
	for _, b := range fresh {
		b.Bucket, b.Vnodes = bucket, 1
	}
	testcluster.SetFounders(fresh...)
	c.Start(fresh...)
	admin = c.Client(fresh...).Admin()
	plan := testcluster.Call(t, admin.PlanRestore, &v1.PlanRestoreRequest{From: from})
	for _, topic := range plan.GetTopics() {
		testcluster.Call(t, admin.RestoreTopic,
			&v1.RestoreTopicRequest{From: from, Cluster: plan.GetCluster(), Uid: topic.GetUid()})
	}
	c.checkRecords(t, fresh)
}

// runPython registers the files for the modes in which a serializer does not register.
func (c *cluster) runPython(t *testing.T) {
	python := findTool(t, "schema-python") + "/bin/python"
	args := []string{
		"testdata/exchange.py",
		c.Brokers[0].URL(),
		c.Brokers[1].URL() + "/registry",
		strings.Join(c.seeds, ","),
	}
	for kind, file := range map[string]string{
		"avro": "order.avsc", "json": "order.json", "protobuf": "order.proto", "nested": "order.proto",
	} {
		for _, mode := range []string{"auto", "header", "lookup", "latest"} {
			topic, value := kind+"-"+mode, orderJSON
			if topic == "nested-latest" { // the serializer looks for it among the top-level messages
				continue
			} else if kind == "nested" {
				value = lineJSON
			}
			c.addTopic(t, topic, value)
			args = append(args, topic)
			if mode == "lookup" || mode == "latest" {
				c.register(t, topic+"-key", "money"+path.Ext(file))
				c.register(t, topic+"-value", file)
			}
		}
	}
	// With the ID of the text, Python's index of Cart.Line would name Cart.Coupon.
	c.addTopic(t, "aftermap-auto", lineJSON)
	c.register(t, "aftermap-auto-value", "cart.proto")
	run[any](t, compileProtos(t), python, append(args, "aftermap-auto")...)

	for subject, want := range map[string]int{"money.proto": 1, "aftermap-auto-value": 2} {
		if versions, err := c.registry.SubjectVersions(t.Context(), subject); len(versions) != want {
			t.Errorf("%s has the versions %v, %v", subject, versions, err)
		}
	}
}

// compileProtos returns a FileDescriptorSet.
func compileProtos(t *testing.T) string {
	compiler := protocompile.Compiler{
		Resolver: protocompile.WithStandardImports(&protocompile.SourceResolver{ImportPaths: []string{"testdata"}}),
	}
	files, err := compiler.Compile(t.Context(), "money.proto", "order.proto", "cart.proto")
	check(t, err)
	var set descriptorpb.FileDescriptorSet
	for _, file := range files {
		set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
	}
	raw, err := proto.Marshal(&set)
	check(t, err)
	return string(raw)
}

func (c *cluster) runApicurio(t *testing.T) {
	jars := findTool(t, "apicurio-java") + "/*"
	c.addTopic(t, "java", orderJSON)
	c.register(t, "java-key", "money.avsc")
	c.register(t, "java-value", "order.avsc")
	run[any](t, "", "java", "-cp", jars, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "testdata/Produce.java",
		c.Brokers[0].URL(), strings.Join(c.seeds, ","), "java")
}
