package main

// This file describes topics of which 0.8.0 has made wrong tables, and the right tables.

import "github.com/malachilog/malachi/internal/schema/schemaclient"

// releasedTable is a topic with two versions of its schema.
type releasedTable struct {
	topic    string
	format   schemaFormat
	versions [2]string
	// stages are written in turn. The edits precede the last.
	stages [3][]releasedRecord
	// edits are those of testdata/edit.py.
	edits []string
	// faulty has some columns as 0.8.0 has written them, and repaired has all columns. Each has its
	// type and its cells, as listColumns prints them.
	faulty, repaired map[string]string
	// errors has the keys of the rows that keep `_error`.
	errors []string
}

// releasedRecord has its value as JSON. The version counts from 1.
type releasedRecord struct {
	key     string
	version int
	value   string
	// isRaw writes the text itself after the schema's ID, even if it does not fit.
	isRaw bool
}

func (r releasedTable) toSchema(version int) schemaclient.Schema {
	return schemaclient.Schema{Type: string(r.format), Text: r.versions[version-1]}
}

func describeReleasedOrders() releasedTable {
	return releasedTable{
		topic: "orders", format: formatAvro,
		versions: [2]string{
			`{"type":"record","name":"Order","fields":[
				{"name":"price","type":"int"},
				{"name":"customer","type":"string"},
				{"name":"lines","type":{"type":"array","items":{"type":"record","name":"Line","fields":[
					{"name":"weight","type":"int"},
					{"name":"item","type":"string"}]}}}]}`,
			`{"type":"record","name":"Order","fields":[
				{"name":"price","type":"double"},
				{"name":"buyer","type":"string","aliases":["customer"]},
				{"name":"currency","type":"string","default":"EUR"},
				{"name":"lines","type":{"type":"array","items":{"type":"record","name":"Line","fields":[
					{"name":"weight","type":"double"},
					{"name":"sku","type":"string","aliases":["item"]},
					{"name":"unit","type":"string","default":"kg"}]}}}]}`,
		},
		stages: [3][]releasedRecord{{
			{key: "a", version: 1, value: `{"price":10,"customer":"ann","lines":[{"weight":1,"item":"tea"}]}`},
			{key: "b", version: 1, value: `{"price":20,"customer":"bob","lines":[]}`},
			{key: "c", version: 1, value: `{"price":1000,"customer":"cy","lines":[]}`},
		}, {
			{key: "e", version: 2, value: `{"price":12.5,"buyer":"ann","currency":"USD",` +
				`"lines":[{"weight":0.5,"sku":"jam","unit":"lb"}]}`},
			{key: "f", version: 2, value: `{"price":2000,"buyer":"fay","currency":"CHF","lines":[]}`},
			{key: "g", version: 1, value: `{"price":30,"customer":"gus","lines":[{"weight":2,"item":"oil"}]}`},
		}, {
			{key: "h", version: 2, value: `{"price":0.25,"buyer":"hal","currency":"GBP","lines":[]}`},
			{key: "i", version: 1, value: "cut short", isRaw: true},
		}},
		edits: []string{
			"add:remark", "set:a:remark:checked", "delete:c", "set:b:customer", "set:f:price_2", "set:f:currency",
		},
		faulty: map[string]string{
			"price":            "bigint a=10 b=20 g=30",
			"price_2":          "double e=12.5",
			"buyer":            "varchar e=ann f=fay",
			"currency":         "varchar e=USD",
			"lines[].weight_2": "double e[1]=0.5",
		},
		repaired: map[string]string{
			"price":          "double a=10.0 b=20.0 e=12.5 g=30.0 h=0.25",
			"buyer":          "varchar a=ann e=ann f=fay g=gus h=hal",
			"currency":       "varchar a=EUR b=EUR e=USD g=EUR h=GBP",
			"lines":          "list a=1 b=0 e=1 f=0 g=1 h=0",
			"lines[]":        "struct a[1]=record e[1]=record g[1]=record",
			"lines[].weight": "double a[1]=1.0 e[1]=0.5 g[1]=2.0",
			"lines[].sku":    "varchar a[1]=tea e[1]=jam g[1]=oil",
			"lines[].unit":   "varchar a[1]=kg e[1]=lb g[1]=kg",
			"remark":         "varchar a=checked",
		},
		errors: []string{"i"},
	}
}

func describeReleasedPings() releasedTable {
	return releasedTable{
		topic: "pings", format: formatProtobuf,
		versions: [2]string{
			`syntax = "proto3";
			message Event {
				message Ping {}
				message Place { string town = 1; }
				string host = 1; Ping ping = 2; Place place = 3;
			}`,
			`syntax = "proto3";
			message Event {
				message Ping { int32 millis = 1; }
				message Place { string city = 1; }
				string server = 1; Ping ping = 2; Place place = 3; int32 tries = 4;
			}`,
		},
		stages: [3][]releasedRecord{{
			{key: "a", version: 1, value: `{"host":"one","ping":{},"place":{"town":"Ulm"}}`},
			{key: "b", version: 1, value: `{"host":"two"}`},
		}, {
			{key: "c", version: 2, value: `{"server":"three","ping":{"millis":7},"place":{"city":"Pau"},"tries":2}`},
			{key: "d", version: 2, value: `{"server":"four","tries":5}`},
		}, {
			{key: "e", version: 1, value: `{"host":"five","ping":{}}`},
		}},
		edits: []string{"set:d:tries"},
		faulty: map[string]string{
			"host":          "varchar a=one b=two",
			"ping":          "varchar a={}",
			"ping_2.millis": "bigint c=7",
			"place.town":    "varchar a=Ulm",
		},
		repaired: map[string]string{
			"server":      "varchar a=one b=two c=three d=four e=five",
			"ping":        "struct a=record c=record e=record",
			"ping.millis": "bigint a=0 c=7 e=0",
			"place":       "struct a=record c=record",
			"place.city":  "varchar a=Ulm c=Pau",
			"tries":       "bigint a=0 b=0 c=2 e=0",
		},
	}
}

func describeReleasedVisits() releasedTable {
	const properties = `"amount":{"type":"integer"},"at":{"type":"string","format":"date-time"},
		"user.name":{"type":"string"},"user_name":{"type":"string"}`
	raw := func(key string, version int, value string) releasedRecord {
		return releasedRecord{key: key, version: version, value: value, isRaw: true}
	}
	return releasedTable{
		topic: "visits", format: formatJSON,
		versions: [2]string{
			`{"type":"object","properties":{` + properties + `}}`,
			`{"type":"object","properties":{` + properties + `,"channel":{"type":"string"}}}`,
		},
		stages: [3][]releasedRecord{{
			raw("a", 1, `{"amount":1,"user.name":"dot","user_name":"underscore","channel":"web"}`),
			raw("b", 1, `{"amount":2,"at":"2026-01-31T12:00:00.123456"}`),
			raw("c", 1, `{"amount":4,"at":"2026-01-31t13:00:00z"}`),
			raw("d", 1, `{"amount":8,"at":"2026-01-31T14:00:00Z","user_name":"dee","agent":"curl"}`),
			raw("e", 1, `{"amount":"many"}`),
		}, {
			raw("f", 2, `{"amount":16,"channel":"app"}`),
		}, {
			raw("g", 2, `{"amount":32,"at":"2026-01-31T15:00:00","user_name":"late","agent":"wget"}`),
		}},
		// The `_value` of d still has both values, from which a repair must not restore them.
		edits: []string{"set:d:amount", "set:d:at"},
		faulty: map[string]string{
			"at":        "timestamp with time zone",
			"user_name": "varchar a=dot",
			"channel":   "varchar f=app",
		},
		repaired: map[string]string{
			"amount": "bigint a=1 b=2 c=4 f=16 g=32",
			"at": "timestamp with time zone " +
				"b=2026-01-31T12:00:00.123456Z c=2026-01-31T13:00:00Z g=2026-01-31T15:00:00Z",
			"user.name": "varchar a=dot",
			"user_name": "varchar a=underscore d=dee g=late",
			"channel":   "varchar a=web f=app",
		},
		errors: []string{"e"},
	}
}

// describeReleasedStates has cells whose meaning depends on their row's version.
func describeReleasedStates() releasedTable {
	return releasedTable{
		topic: "states", format: formatProtobuf,
		versions: [2]string{
			`syntax = "proto3";
			message Event {
				enum State { OFF = 0; ON = 1; }
				State state = 1; int32 next = 2; int32 total = 3;
			}`,
			`syntax = "proto3";
			message Event {
				enum State { ON = 0; OFF = 1; LOST = 2; }
				State state = 1; State next = 2; int32 net = 3; int32 total = 4;
			}`,
		},
		stages: [3][]releasedRecord{{
			{key: "a", version: 1, value: `{"state":"ON","next":2,"total":1}`},
			{key: "b", version: 1, value: `{"state":2,"total":2}`},
		}, {
			{key: "c", version: 2, value: `{"state":"ON","next":"OFF","net":3,"total":30}`},
		}, {
			{key: "d", version: 1, value: `{"state":"OFF","next":1,"total":4}`},
		}},
		faulty: map[string]string{"state": "varchar a=ON b=2 c=ON", "total": "bigint a=1 b=2 c=30"},
		repaired: map[string]string{
			"state": "varchar a=OFF b=LOST c=ON d=ON",
			"next":  "varchar a=LOST b=ON c=OFF d=OFF",
			"net":   "bigint a=1 b=2 c=3 d=4",
			"total": "bigint a=0 b=0 c=30 d=0",
		},
	}
}
