# The parts of gen/openapi that the services do not define. The plugin takes them from its first file.
openapiOptions:
  file:
    - file: malachi/v1/common.proto
      option:
        info:
          title: Malachi
          version: v1
          description: >-
            The unary calls of the API, over the Connect protocol with JSON. A failed call has a
            status other than 200, and a Connect error with the fields code, message and details.
        responses:
          default:
            description: A Connect error. Its reason is in details[0].debug.
            schema:
              jsonSchema:
                type: [OBJECT]
        securityDefinitions:
          security:
            bearer:
              type: TYPE_API_KEY
              in: IN_HEADER
              name: Authorization
              description: The word Bearer, a space, and an API key or a token.
        security:
          - securityRequirement:
              bearer: {}
