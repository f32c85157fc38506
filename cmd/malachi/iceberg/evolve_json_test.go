package main

// This file writes the model's types as JSON Schema, and its values as JSON.

import (
	"encoding/json"
	"fmt"
)

var jsonTypes = map[modelKind]string{
	kindBoolean: "boolean", kindInt32: "integer", kindInt64: "integer", kindDouble: "number", kindString: "string",
	kindDate: "string", kindTimestamp: "string", kindRecord: "object", kindList: "array", kindMap: "object",
}

func toJSONSchema(t *modelType) jsonObject {
	if t.kind == kindUnion {
		var branches []any
		for _, branch := range t.branches {
			branches = append(branches, toJSONSchema(branch))
		}
		if t.isNullable {
			branches = append(branches, jsonObject{"type": "null"})
		}
		return jsonObject{"anyOf": branches}
	}
	schema := jsonObject{"type": jsonTypes[t.kind]}
	if t.isNullable {
		schema["type"] = []string{jsonTypes[t.kind], "null"}
	}
	switch t.kind {
	case kindDate:
		schema["format"] = "date"
	case kindTimestamp:
		schema["format"] = "date-time"
	case kindList:
		schema["items"] = toJSONSchema(t.items)
	case kindMap:
		schema["additionalProperties"] = toJSONSchema(t.items)
	case kindRecord:
		addJSONProperties(schema, t)
	}
	return schema
}

func addJSONProperties(schema jsonObject, record *modelType) {
	properties := jsonObject{}
	var required []string
	for _, f := range record.listDeclared() {
		property := toJSONSchema(f.of)
		if f.defaultSeed != 0 {
			property["default"] = toJSONValue(findDefault(formatJSON, f))
		}
		properties[f.name] = property
		if f.isRequired {
			required = append(required, f.name)
		}
	}
	schema["properties"] = properties
	if len(required) > 0 {
		schema["required"] = required
	}
	if !record.isOpen {
		schema["additionalProperties"] = false
	}
}

// toJSONValue also shows the values of the other formats in the report of a failure.
func toJSONValue(value any) any {
	switch v := value.(type) {
	case recordValue:
		members := jsonObject{}
		for _, f := range v.of.fields {
			if member, isPresent := v.members[f.id]; isPresent {
				members[f.name] = toJSONValue(member)
			}
		}
		return members
	case []any:
		items := []any{}
		for _, item := range v {
			items = append(items, toJSONValue(item))
		}
		return items
	case map[string]any:
		items := jsonObject{}
		for key, item := range v {
			items[key] = toJSONValue(item)
		}
		return items
	case enumValue:
		return v.symbol
	case timeValue:
		return v.text
	case misfitValue:
		return v.value
	}
	return value
}

// formatAsJSON sorts the members of objects.
func formatAsJSON(value any) string {
	text, err := json.Marshal(value)
	if err != nil {
		panic(fmt.Sprintf("the model has made a value without JSON: %v", err))
	}
	return string(text)
}
