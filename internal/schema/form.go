package schema

import "crypto/sha256"

// Form tells whether two sources are one schema, as different clients print it. It is never stored.
type Form struct {
	// Core covers all that has an effect on records, except the references of a Protobuf file.
	Core [sha256.Size]byte
	// Notes covers the other options and the services of a Protobuf file. Those of a text cannot be
	// compared with those of a descriptor.
	Notes [sha256.Size]byte
	// Descriptor is a FileDescriptorProto in base64, if the source is Protobuf text.
	Descriptor string
	// Text is the source as .proto text, if it is a descriptor that text can express.
	Text string
}

// Matches reports whether a client that has one of the sources can use the ID of the other.
func (f *Form) Matches(other *Form) bool {
	return f.Core == other.Core && (f.Notes == other.Notes || (f.Descriptor == "") != (other.Descriptor == ""))
}
