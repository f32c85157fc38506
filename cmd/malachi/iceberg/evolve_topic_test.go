package main

// This file registers the versions of one random subject, and writes the records of its topic.

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// maxProposals bounds the search for a schema that the registry accepts.
const maxProposals = 30

// evolvingTopic is one case of the property test.
type evolvingTopic struct {
	*fixture
	name      string
	generator *schemaGenerator
	versions  []schemaVersion
	records   []modelRecord
	// history describes all steps, for the report of a failure.
	history []string
}

type schemaVersion struct {
	id      int32
	root    *modelType
	changes []schemaChange
}

// modelRecord has no value if it is a tombstone.
type modelRecord struct {
	label   string
	value   any
	version int
	// newestVersion is the last version that existed when the record was written.
	newestVersion int
}

// registryDoer sends the requests of a schemaclient.Client to the broker's registry.
type registryDoer struct{ client *client.Client }

func (d registryDoer) Do(req *http.Request) (*http.Response, error) {
	return d.client.CallRegistry(req)
}

func (f *fixture) openRegistry() *schemaclient.Client {
	return schemaclient.New(registryDoer{f.client}, "")
}

// createValidatedTopic creates a topic whose values must fit its subject.
func (f *fixture) createValidatedTopic(name, compatibility string) {
	f.malachi("", "topic", "create", name)
	f.malachi("", "topic", "override", name, "confluent.value.schema.validation=true")
	check(f.t, f.openRegistry().SetCompatibility(f.t.Context(), name+"-value", compatibility))
}

func (f *fixture) newEvolvingTopic(name string, format schemaFormat, seed uint64) *evolvingTopic {
	random := rand.New(rand.NewPCG(seed, 0))
	// FORWARD lets an open JSON Schema declare a member, and Avro add a field without a default.
	compatibility := pickOne(random, "BACKWARD", "BACKWARD", "FORWARD")
	if format == formatJSON {
		compatibility = pickOne(random, "BACKWARD", "FORWARD")
	}
	f.createValidatedTopic(name, compatibility)
	e := &evolvingTopic{fixture: f, name: name, generator: newSchemaGenerator(format, random)}
	e.note("compatibility %s", compatibility)
	root := e.generator.newRoot()
	for attempt := 1; attempt < maxProposals && !e.isAccepted(root); attempt++ {
		root = e.generator.newRoot()
	}
	e.register(root, nil)
	return e
}

func (e *evolvingTopic) note(format string, args ...any) {
	e.history = append(e.history, fmt.Sprintf(format, args...))
}

func (e *evolvingTopic) toSchema(root *modelType) schemaclient.Schema {
	s := schemaclient.Schema{Type: string(e.generator.format)}
	switch e.generator.format {
	case formatAvro:
		s.Text = formatAsJSON(toAvroSchema(root))
	case formatProtobuf:
		s.Text = toProtobufFile(root)
	case formatJSON:
		s.Text = formatAsJSON(toJSONSchema(root))
	}
	return s
}

// isAccepted asks the registry whether a schema is valid, and can be the next version.
func (e *evolvingTopic) isAccepted(root *modelType) bool {
	verdict, err := e.openRegistry().Check(e.t.Context(), e.name+"-value", schemaclient.All, e.toSchema(root))
	if schemaclient.HasCode(err, schemaclient.InvalidSchema) { // such as two Protobuf fields of one name
		return false
	}
	check(e.t, err)
	return verdict.Compatible
}

// register adds a version, unless an earlier one has the same schema.
func (e *evolvingTopic) register(root *modelType, changes []schemaChange) {
	s := e.toSchema(root)
	id, err := e.openRegistry().Register(e.t.Context(), e.name+"-value", s)
	if err != nil {
		e.t.Fatalf("%s: register %s: %v", e.name, s.Text, err)
	}
	if slices.ContainsFunc(e.versions, func(v schemaVersion) bool { return v.id == id }) {
		return
	}
	e.versions = append(e.versions, schemaVersion{id: id, root: root, changes: changes})
	var names []string
	for _, change := range changes {
		names = append(names, change.name)
	}
	e.note("version %d (%s): %s", len(e.versions), strings.Join(names, ", "), s.Text)
}

// addVersion registers up to three changes that the registry calls compatible.
func (e *evolvingTopic) addVersion() {
	clear(e.generator.touched)
	root := e.versions[len(e.versions)-1].root
	wanted := 1 + e.generator.random.IntN(3)
	var changes []schemaChange
	for attempt := 0; attempt < maxProposals && len(changes) < wanted; attempt++ {
		if changed, change := e.generator.tryChange(root, e.isAccepted); changed != nil {
			root = changed
			changes = append(changes, change)
		}
	}
	e.register(root, changes)
}

// advance adds some versions, and then records. Most records have the newest version, so versions
// are skipped, and some have any version, so versions are seen late and out of order.
func (e *evolvingTopic) advance() {
	random := e.generator.random
	newVersions := pickOne(random, 0, 1, 1, 2)
	if len(e.records) == 0 {
		newVersions = pickOne(random, 0, 0, 0, 1, 2)
	}
	for range newVersions {
		e.addVersion()
	}
	var batch []client.Record
	for range 1 + random.IntN(2) {
		version := len(e.versions) - 1
		if oneIn(random, 3) {
			version = random.IntN(len(e.versions))
		}
		if oneIn(random, 4) {
			batch = append(batch, e.addRecord(0, nil))
		}
		values := valueGenerator{random: random, format: e.generator.format}
		for range 1 + random.IntN(3) {
			batch = append(batch, e.addRecord(version, values.newValue(e.versions[version].root)))
		}
	}
	if err := e.client.Produce(e.t.Context(), e.name, batch...); err != nil {
		e.t.Fatalf("%s: got %v, want valid records:\n%s", e.name, err, strings.Join(e.history, "\n"))
	}
	e.note("sync and export")
}

// addRecord adds a record to the model, and returns it encoded. A nil value is a tombstone.
func (e *evolvingTopic) addRecord(version int, value any) client.Record {
	label := fmt.Sprint("r", len(e.records)+1)
	// Only the records of one key keep their order, so a header tells them apart.
	record := client.Record{Key: []byte("key"), Headers: []client.Header{{Key: "label", Value: []byte(label)}}}
	e.records = append(e.records, modelRecord{label, value, version, len(e.versions) - 1})
	if value == nil {
		e.note("%s: tombstone", label)
		record.Tombstone = true
		return record
	}
	text := formatAsJSON(toJSONValue(value))
	e.note("%s: version %d, %s %s", label, version+1, nameRecord(value.(recordValue).of), text)
	root := e.versions[version].root
	prefix := schema.AppendPrefix(nil, schema.ID(e.versions[version].id))
	switch e.generator.format {
	case formatAvro:
		record.Value = appendAvro(prefix, root, value)
	case formatProtobuf:
		record.Value = appendProtobuf(prefix, root, value.(recordValue))
	case formatJSON:
		record.Value = append(prefix, text...)
	}
	return record
}
