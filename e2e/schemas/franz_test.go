package schemas

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
)

// runFranz names a message that follows a map as Java does, and so as the text has it.
func (c *cluster) runFranz(t *testing.T) {
	c.addTopic(t, "franz", lineJSON)
	encode := func(subject, file string, index []int, payload string) []byte {
		prefix, err := new(sr.ConfluentHeader).AppendEncode(nil, c.register(t, subject, file).ID, index)
		check(t, err)
		return append(prefix, payload...)
	}
	producer, err := kgo.NewClient(kgo.SeedBrokers(c.seeds...))
	check(t, err)
	defer producer.Close()
	check(t, producer.ProduceSync(t.Context(), &kgo.Record{
		Topic: "franz",
		Key:   encode("franz-key", "money.json", nil, moneyJSON),
		Value: encode("franz-value", "cart.proto", []int{0, 0}, "\x0a\x01x"),
	}).FirstErr())
}

// show returns a result as text, or the code of its error.
func show(result any, err error) string {
	if failure, ok := errors.AsType[*sr.ResponseError](err); ok {
		return fmt.Sprint("error ", failure.ErrorCode)
	} else if err != nil {
		return err.Error()
	}
	return fmt.Sprint(result)
}

func (c *cluster) administerWithFranz(t *testing.T) {
	const subject = "a/b c"
	ctx, r := t.Context(), c.registry
	expect := func(want any, got string) {
		t.Helper()
		if got != fmt.Sprint(want) {
			t.Errorf("got %s, want %v", got, want)
		}
	}
	count := func(all []sr.SubjectSchema, err error) string { return show(len(all), err) }
	level := func(results []sr.CompatibilityResult) string { return show(results[0].Level, results[0].Err) }
	mode := func(results []sr.ModeResult) string { return show(results[0].Mode, results[0].Err) }
	withDeleted, other := sr.WithParams(ctx, sr.ShowDeleted), sr.Schema{Schema: `"int"`}

	first, err := r.CreateSchema(ctx, subject, sr.Schema{Schema: `"string"`})
	check(t, err)
	expect("[AVRO PROTOBUF JSON]", show(r.SupportedTypes(ctx)))
	expect("[a/b c]", show(r.Subjects(sr.WithParams(ctx, sr.SubjectPrefix("a/")))))
	expect(
		first,
		show(r.LookupSchema(sr.WithParams(ctx, sr.Normalize), subject, sr.Schema{Schema: `{"type":"string"}`})),
	)
	expect(first, show(r.SchemaByVersion(ctx, subject, -1)))
	expect(first.Schema, show(r.SchemaByID(ctx, first.ID)))
	expect(`"string"`, show(r.SchemaTextByID(ctx, first.ID)))
	expect(`"string"`, show(r.SchemaTextByVersion(ctx, subject, 1)))
	expect([]sr.ContextID{{Context: ".", ID: first.ID}}, show(r.SchemaIDsByGUID(ctx, first.GUID)))
	byGUID, err := r.SchemaByGUID(ctx, first.GUID)
	expect(first.Schema, show(byGUID.Schema, err))
	expect(1, count(r.AllSchemas(sr.WithParams(ctx, sr.SubjectPrefix("a/")))))

	verdict, err := r.CheckCompatibility(sr.WithParams(ctx, sr.Verbose), subject, -1, other)
	expect("false true", show(fmt.Sprint(verdict.Is, strings.Contains(fmt.Sprint(verdict.Messages), "version 1")), err))
	expect("error 409", show(r.CreateSchema(ctx, subject, other)))
	expect("BACKWARD", level(r.Compatibility(ctx)))
	expect("NONE", level(r.SetCompatibility(ctx, sr.SetCompatibility{Level: sr.CompatNone}, subject)))
	expect("READONLY", mode(r.SetMode(ctx, sr.ModeReadOnly, subject)))
	expect("error 42205", show(r.CreateSchema(ctx, subject, other)))
	check(t, r.ResetMode(ctx, subject)[0].Err)
	_, err = r.CreateSchema(ctx, subject, other)
	check(t, errors.Join(err, r.ResetCompatibility(ctx, subject)[0].Err))
	expect(2, count(r.Schemas(ctx, subject)))

	check(t, r.DeleteSchema(ctx, subject, 1, sr.SoftDelete))
	expect("[]", show(r.SchemaVersionsByID(ctx, first.ID)))
	expect("[{a/b c 1}]", show(r.SchemaVersionsByID(withDeleted, first.ID)))
	expect("[2]", show(r.DeleteSubject(ctx, subject, sr.SoftDelete)))
	expect("[1 2]", show(r.DeleteSubject(ctx, subject, sr.HardDelete)))
	expect("error 40403", show(r.SchemaByID(ctx, first.ID)))

	referrer := c.register(t, "referrer", "order.json")
	referrers, err := r.SchemaReferences(ctx, "money.json", 1)
	expect(true, show(strings.Contains(fmt.Sprint(referrers), fmt.Sprint(referrer)), err))
	expect("error 42206", show(r.DeleteSubject(ctx, "money.json", sr.SoftDelete)))

	expect("IMPORT", mode(r.SetMode(ctx, sr.ModeImport, "imported")))
	imported, err := r.CreateSchemaWithIDAndVersion(ctx, "imported", sr.Schema{Schema: `"long"`}, 7, 3)
	expect("7 3", show(fmt.Sprint(imported.ID, imported.Version), err))
}
