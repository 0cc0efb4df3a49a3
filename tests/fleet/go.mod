module fleet

go 1.26

require (
	golang.org/x/net v0.55.0
	golang.org/x/sys v0.45.0
	google.golang.org/protobuf v1.36.11
	launch v0.0.0
)

require golang.org/x/text v0.37.0 // indirect

replace launch => ../launch
