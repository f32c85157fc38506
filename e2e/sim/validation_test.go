package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// sample is a schema with a name to fill in, a payload that fits it with its JSON, and some that do
// not.
type sample struct {
	schema, valid, decoded string
	invalid                []string
}

var samples = map[string]sample{
	"AVRO": {
		`{"type":"record","name":"%s","fields":[{"name":"n","type":"int"},{"name":"s","type":["null","string"]},` +
			`{"name":"a","type":{"type":"array","items":"long"}}]}`,
		"\x05\x02\x04hi\x04\x02\x04\x00", `{"n":-3,"s":"hi","a":[1,2]}`,
		[]string{"\x05\x02\x04h", "\x05\x04\x00", "\x05\x00\x00\x00"},
	},
	"PROTOBUF": {
		`syntax = "proto3"; message %s { sint32 n = 1; string s = 2; repeated int32 a = 3; }`,
		"\x00\x08\x05\x12\x02hi\x1a\x02\x01\x02", `{"n":-3,"s":"hi","a":[1,2]}`,
		[]string{"\x00\x12\x03hi", "\x00\x12\x01\xff", "\x02\x02\x08\x05"},
	},
	"JSON": {
		`{"title":"%s","type":"object","properties":{"n":{"type":"integer","minimum":-3}},"required":["n"]}`,
		`{"n":-3}`, `{"n":-3}`,
		[]string{`{"n":-4}`, `{}`, `{"n":"x"}`},
	},
}

func (r *run) registerOnce(subject string, schema schemaclient.Schema) (id int32, _ error) {
	err := r.askRegistry("a registration", func(ctx context.Context, c *schemaclient.Client) (err error) {
		id, err = c.Register(ctx, subject, schema)
		return err
	})
	return id, err
}

func (r *run) deleteVersion(subject string, number int32, permanently bool) {
	r.askRegistry("a deletion", func(ctx context.Context, c *schemaclient.Client) error {
		_, err := c.Delete(ctx, subject, number, permanently)
		return err // a retry fails, so the caller checks the effect instead
	})
}

// validate writes to a topic that accepts only the values of its subject.
func (r *run) validate(s step) string {
	r.heal(nil) // a broker that is cut off learns of changes late
	t, remove := r.createOwn(1, &v1.PolicySettings{ValidateValues: new(true)})
	defer remove()
	sample := samples[s[1]]
	register := func(subject string) (prefix string) {
		text := fmt.Sprintf(sample.schema, r.uniqueName("R"))
		id, err := r.registerOnce(subject, schemaclient.Schema{Type: s[1], Text: text})
		r.must(err)
		return string(binary.BigEndian.AppendUint32([]byte{0}, uint32(id)))
	}
	deleted, foreign := register(t.Name+"-value"), register(t.Name+"-key")
	r.sendBy(s[2], t, t.Write("k0", deleted+sample.valid, model.Native))
	r.deleteVersion(t.Name+"-value", 1, false)
	own := register(t.Name + "-value")
	r.world.Sleep(failoverTime / 4)
	r.sendBy(s[2], t, t.Write("k0", own+sample.valid, model.Native), t.Write("k1", "", model.Native))

	invalid := []string{model.Empty, sample.valid, foreign + sample.valid, deleted + sample.valid}
	for _, payload := range sample.invalid {
		invalid = append(invalid, own+payload)
	}
	for _, value := range invalid {
		// The valid records of its batch are refused with it.
		records := []*model.Record{
			t.Stage("k0", own+sample.valid, model.Native), t.Stage("k0", "", model.Native),
			t.Stage("k0", value, model.Native),
		}
		if err := r.sendInvalid(s[2], t, records); !errors.Is(err, kerr.InvalidRecord) &&
			(err == nil || client.AsError("", err).Reason != v1.Reason_INVALID_RECORD) {
			r.violate("schema", "the write of the invalid value %q has returned %v", value, err)
		}
	}
	r.validateKeys(t, s[2], foreign+sample.valid, own+sample.valid)
	r.consume(t)
	for record, err := range r.client.Search(r.newContext(), t.Name, client.SearchConfig{Decode: true}) {
		r.must(err)
		if !record.Tombstone && string(record.Value) != sample.decoded {
			r.violate("schema", "a value is decoded as %q, want %q", record.Value, sample.decoded)
		}
	}
	return ""
}

// validateKeys turns the validation of keys on. A value's schema is not one of the keys' subject.
func (r *run) validateKeys(t *model.Topic, way, key, value string) {
	r.override(step{"", t.Name, "confluent.key.schema.validation=true", "native"})
	r.world.Sleep(failoverTime / 4)
	r.sendBy(way, t, t.Write(key, value, model.Native), t.Write("", value, model.Native))
	for _, invalid := range [][2]string{{value, value}, {model.Empty, value}, {key, key}, {"", key}} {
		if r.sendInvalid(way, t, []*model.Record{t.Stage(invalid[0], invalid[1], model.Native)}) == nil {
			r.violate("schema", "the invalid record %q was accepted", invalid)
		}
	}
}

func (r *run) sendInvalid(way string, t *model.Topic, records []*model.Record) error {
	if way == "kafka" {
		k := r.newKafkaProducer()
		defer k.Close()
		return k.ProduceSync(r.newContext(), toKafka(t, records...)...).FirstErr()
	}
	sdk := r.newClientOf(adminUser, client.Config{})
	defer sdk.Close(r.newContext()) // it repeats the refusal
	if way == "transact" {
		return sdk.Transact(r.newContext(), client.Write{Topic: t.Name, Records: toNative(records...)})
	}
	return sdk.Produce(r.newContext(), t.Name, toNative(records...)...)
}

// evolve changes one field at a time under a compatibility level, and deletes some versions.
func (r *run) evolve(s step) string {
	subject, level := r.uniqueName("Evolving"), s[1]
	r.must(r.askRegistry("a setting", func(ctx context.Context, c *schemaclient.Client) error {
		return c.SetCompatibility(ctx, subject, level)
	}))
	var live, tried []model.Shape
	var numbers []int32
	last, issued := model.Shape{}, int32(0)
	for range 16 {
		next := last
		if i := r.rng.IntN(len(next)); r.rng.IntN(3) == 0 {
			next[i] = model.Field{}
		} else {
			next[i] = model.Field{Type: pick(r.rng, []string{"int", "long", "string"}), HasDefault: r.rng.IntN(3) > 0}
		}
		if slices.Contains(tried, next) {
			continue
		}
		_, err := r.registerOnce(subject, schemaclient.Schema{Text: formatShape(subject, next)})
		if !next.IsCompatible(level, live) {
			if !schemaclient.HasCode(err, http.StatusConflict) {
				r.violate("schema", "with %s, the registration of %v after %v has returned %v", level, next, live, err)
			}
			continue
		}
		r.must(err)
		issued++
		last, tried, live, numbers = next, append(tried, next), append(live, next), append(numbers, issued)
		if i := r.rng.IntN(4 * len(live)); i < len(live) && len(live) > 1 {
			r.deleteVersion(subject, numbers[i], false)
			live, numbers = slices.Delete(live, i, i+1), slices.Delete(numbers, i, i+1)
		}
	}
	got := r.readSubject(subject)
	if got.level != level || !slices.Equal(got.live, numbers) {
		r.violate("schema", "subject %s is %+v, want %s and the versions %v", subject, got, level, numbers)
	}
	r.finalSubjects[subject] = got
	return ""
}

func formatShape(name string, shape model.Shape) string {
	var fields []string
	for i, f := range shape {
		text := fmt.Sprintf(`"name":"f%d","type":%q`, i, f.Type)
		if f.HasDefault {
			text += `,"default":` + map[string]string{"int": "0", "long": "0", "string": `""`}[f.Type]
		}
		if f.Type != "" {
			fields = append(fields, "{"+text+"}")
		}
	}
	return fmt.Sprintf(`{"type":"record","name":%q,"fields":[%s]}`, name, strings.Join(fields, ","))
}
