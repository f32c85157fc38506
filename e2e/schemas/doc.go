// Package schemas compares the formats of records with other programs, and runs other clients
// against the registry: Avro's libraries, Confluent's serializers for Python, Apicurio's for Java,
// and franz-go. `make schema-programs` installs them.
package schemas
